name: Bug report
description: Report something that does not work as documented.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: >-
        Do not paste invites, access tokens or secrets. Report security vulnerabilities privately, as
        SECURITY.md describes.
  - type: textarea
    id: problem
    attributes:
      label: What happened?
      description: List the commands that you ran, their output, and what you expected instead.
    validations:
      required: true
  - type: textarea
    id: version
    attributes:
      label: Output of `colla version`
      render: text
    validations:
      required: true
  - type: textarea
    id: doctor
    attributes:
      label: Output of `colla doctor`
      description: Run it on the affected node. Remove any names and addresses that you want to keep private.
      render: text
    validations:
      required: true
  - type: textarea
    id: group
    attributes:
      label: Your group
      description: How many nodes does it have, which operating systems do they run, and are they on one LAN?
