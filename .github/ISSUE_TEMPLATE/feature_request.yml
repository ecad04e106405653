name: Feature request
description: Suggest something that colla should do.
labels: [enhancement]
body:
  - type: textarea
    id: goal
    attributes:
      label: What are you trying to do?
      description: Describe your goal, and what prevents you from reaching it today.
    validations:
      required: true
  - type: textarea
    id: proposal
    attributes:
      label: What do you propose?
  - type: textarea
    id: version
    attributes:
      label: Output of `colla version`
      render: text
