name: Bug report
description: driftless or its documentation is wrong
labels: [bug]
body:
  - type: markdown
    attributes:
      value: >
        **Never attach a backend, journal, backup or identity:** they give away your cluster's private keys.
        Report a vulnerability in private, as SECURITY.md says.
  - type: textarea
    id: what
    attributes:
      label: What happened, and what did you expect?
      description: Include the commands that lead to it, their output, and the exit code.
    validations: { required: true }
  - type: input
    id: version
    attributes:
      label: Version
      description: The output of `driftless --version`
    validations: { required: true }
  - type: textarea
    id: setup
    attributes:
      label: Setup
      description: The version of Teleport, both backends, and how driftless runs
      placeholder: Teleport 18.1, DynamoDB to PostgreSQL 17, the Helm chart on EKS
    validations: { required: true }
  - type: textarea
    id: output
    attributes:
      label: Status and log
      description: The output of `driftless status` and `driftless check -v`, and the log. Remove names that are private.
      render: text
