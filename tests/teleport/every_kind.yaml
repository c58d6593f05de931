# One resource of each kind that `tctl create` takes in the open-source edition of Teleport 18, and that needs no other system.
# A GitHub connector needs github.com, and `access_graph_settings` needs a licence.
{kind: role, version: v8, metadata: {name: builder}, spec: {allow: {logins: [build], node_labels: {tier: ci}}}}
---
{kind: user, version: v2, metadata: {name: noor}, spec: {roles: [builder], traits: {logins: [noor]}}}
---
{kind: app, version: v3, metadata: {name: wiki}, spec: {uri: 'http://127.0.0.1:8080'}}
---
{kind: db, version: v3, metadata: {name: orders}, spec: {protocol: mysql, uri: '127.0.0.1:3306'}}
---
{kind: kube_cluster, version: v3, metadata: {name: batch}, spec: {kubeconfig: cGxhbnRlZA==}}
---
{kind: token, version: v2, metadata: {name: planted-join-token-0001}, spec: {roles: [Node], join_method: token}}
---
{kind: bot, version: v1, metadata: {name: deploy}, spec: {roles: [builder]}}
---
{kind: token, version: v2, metadata: {name: deploy-key}, spec: {roles: [Bot], bot_name: deploy, join_method: bound_keypair, bound_keypair: {recovery: {limit: 3}}}}
---
{kind: node, sub_kind: openssh, version: v2, metadata: {name: 0a000000-0000-4000-8000-000000000001}, spec: {addr: '127.0.0.1:2201', hostname: printer}}
---
{kind: server_info, version: v1, metadata: {name: si-0a000000-0000-4000-8000-000000000001}, spec: {new_labels: {floor: second}}}
---
{kind: windows_desktop, version: v3, metadata: {name: front-desk}, spec: {addr: '127.0.0.1:3390', host_id: 0a000000-0000-4000-8000-000000000002, non_ad: true}}
---
{kind: dynamic_windows_desktop, version: v1, metadata: {name: kiosk}, spec: {addr: '127.0.0.1:3391', non_ad: true}}
---
{kind: linux_desktop, version: v1, metadata: {name: bench}, spec: {addr: '127.0.0.1:5901', hostname: bench}}
---
{kind: installer, version: v1, metadata: {name: minimal}, spec: {script: 'exit 0'}}
---
{kind: ui_config, version: v1, metadata: {name: ui-config}, spec: {scrollback_lines: 5000}}
---
{kind: network_restrictions, version: v4, metadata: {name: network-restrictions}, spec: {allow: [{cidr: 192.0.2.0/24}]}}
---
{kind: cluster_auth_preference, version: v2, metadata: {name: cluster-auth-preference}, spec: {type: local, second_factors: [otp], default_session_ttl: 3h}}
---
{kind: cluster_networking_config, version: v2, metadata: {name: cluster-networking-config}, spec: {client_idle_timeout: 20m}}
---
{kind: session_recording_config, version: v2, metadata: {name: session-recording-config}, spec: {mode: node-sync}}
---
{kind: cluster_maintenance_config, version: v1, metadata: {name: cluster-maintenance-config}, spec: {agent_upgrades: {utc_start_hour: 1}}}
---
{kind: autoupdate_config, version: v1, metadata: {name: autoupdate-config}, spec: {tools: {mode: enabled}}}
---
{kind: autoupdate_version, version: v1, metadata: {name: autoupdate-version}, spec: {tools: {target_version: 18.1.0}}}
---
{kind: access_monitoring_rule, version: v1, metadata: {name: page}, spec: {subjects: [access_request], condition: 'access_request.spec.roles.contains("builder")', notification: {name: email, recipients: [ops@example.com]}}}
---
{kind: crown_jewel, version: v1, metadata: {name: vault}, spec: {teleport_matchers: [{kinds: [db], labels: [{name: tier, values: [gold]}]}]}}
---
{kind: db_object_import_rule, version: v1, metadata: {name: trial, expires: '2090-01-01T00:00:00Z'}, spec: {priority: 5, database_labels: [{name: tier, values: [gold]}], mappings: [{add_labels: {seen: 'yes'}, match: {table_names: ['*']}}]}}
---
{kind: integration, sub_kind: aws-oidc, version: v1, metadata: {name: cloud}, spec: {aws_oidc: {role_arn: 'arn:aws:iam::123456789012:role/teleport'}}}
---
{kind: discovery_config, version: v1, metadata: {name: scan}, spec: {discovery_group: east, aws: [{types: [rds], regions: [eu-west-1], tags: {'*': '*'}, integration: cloud}]}}
---
{kind: app_server, version: v3, metadata: {name: cloud-console}, spec: {host_id: 0a000000-0000-4000-8000-000000000003, app: {kind: app, version: v3, metadata: {name: cloud-console}, spec: {uri: 'https://console.aws.amazon.com', integration: cloud}}}}
---
{kind: health_check_config, version: v1, metadata: {name: quick}, spec: {interval: 45s, match: {db_labels: [{name: tier, values: [gold]}]}}}
---
{kind: static_host_user, version: v2, metadata: {name: backup}, spec: {matchers: [{node_labels: [{name: tier, values: [ci]}], groups: [disk]}]}}
---
{kind: vnet_config, version: v1, metadata: {name: vnet-config}, spec: {ipv4_cidr_range: 100.80.0.0/12}}
---
{kind: workload_identity, version: v1, metadata: {name: billing}, spec: {spiffe: {id: /billing}}}
---
{kind: spiffe_federation, version: v1, metadata: {name: partner.example}, spec: {bundle_source: {https_web: {bundle_endpoint_url: 'https://127.0.0.1:9/bundle'}}}}
---
{kind: git_server, sub_kind: github, version: v2, metadata: {name: forge}, spec: {github: {integration: forge, organization: example}}}
---
{kind: saml_idp_service_provider, version: v1, metadata: {name: payroll}, spec: {entity_id: 'https://127.0.0.1:9/payroll', acs_url: 'https://127.0.0.1:9/acs'}}
---
{kind: scoped_role, version: v1, metadata: {name: west-admin}, scope: /prod/west, spec: {assignable_scopes: [/prod/west]}}
---
{kind: scoped_role_assignment, sub_kind: dynamic, version: v1, metadata: {name: 0a000000-0000-4000-8000-000000000004}, scope: /prod/west, spec: {user: noor, assignments: [{role: '/prod/west::west-admin', scope: /prod/west}]}}
---
{kind: scoped_token, version: v1, metadata: {name: west-nodes}, scope: /prod/west, spec: {assigned_scope: /prod/west, roles: [Node], join_method: token, usage_mode: unlimited}}
---
{kind: kube_cluster, version: v3, metadata: {name: edge}, scope: /prod/west, spec: {kubeconfig: cGxhbnRlZA==}}
---
{kind: workload_identity, version: v1, metadata: {name: cache}, scope: /prod/west, spec: {spiffe: {id: /prod/west/_/cache}}}
---
{kind: bot, version: v1, metadata: {name: rollout}, scope: /prod/west, spec: {}}
---
{kind: lock, version: v2, metadata: {name: departed}, spec: {target: {user: former}}}
