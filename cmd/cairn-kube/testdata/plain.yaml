# A cluster without PostgreSQL, and without anything optional.
image: {tag: golden}
postgres: {enabled: false}
zones: false
separateMachines: false
