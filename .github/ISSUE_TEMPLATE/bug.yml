name: Bug report
description: Cairn, or one of its tests, does not behave as documented.
labels: [bug]
body:
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
    validations:
      required: true
  - type: textarea
    id: steps
    attributes:
      label: How can we reproduce it?
      description: For a failed test or simulation, give the command and the seed that it printed.
  - type: input
    id: version
    attributes:
      label: Version
      description: Paste the output of `cairn version`, or name the commit.
    validations:
      required: true
  - type: textarea
    id: cluster
    attributes:
      label: Your cluster
      description: Name the operating system and the database, and paste the output of `cairn status`.
      render: text
  - type: textarea
    id: logs
    attributes:
      label: Logs
      description: >-
        Attach the logs of the nodes, or the file from `cairn debug bundle incident.zip`. A bundle contains no values or
        secrets, but it does contain the names of keys and users, and this issue is public.
