# A cluster without a database, and without anything optional.
image: {tag: golden}
database: {name: none}
zones: false
separateMachines: false
podDisruptionBudget: {enabled: false}
