name: Feature request
description: Something that you cannot do with driftless yet
labels: [enhancement]
body:
  - type: textarea
    id: problem
    attributes:
      label: What do you need to do?
      description: Describe the situation, your backends, and what you do about it today.
    validations: { required: true }
  - type: textarea
    id: proposal
    attributes:
      label: How could it work?
      description: For example, the command or configuration that you would like to write
