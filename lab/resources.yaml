kind: role
version: v6
metadata: { name: dev }
spec:
  allow:
    rules: [{ resources: [role], verbs: [list, read] }]
---
kind: role
version: v6
metadata: { name: oncall }
spec:
  allow:
    logins: [root]
    node_labels: { env: production }
---
kind: user
version: v2
metadata: { name: alice }
spec: { roles: [dev] }
