# Valkey, with a second user.
image: {tag: golden}
database: {name: valkey, app: shop}
cluster:
  groups:
    valkey:
      settings:
        names: [cache.example.com]
        users:
          shop: {rules: "~shop:* +@all"}
          reports: {password: "${secret:reader}", rules: "~* +@read +@connection"}
          intern: null
monitoring: {podMonitor: true}
