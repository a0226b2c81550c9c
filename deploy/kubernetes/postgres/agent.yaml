# The agent's configuration: see docs/reference/postgres.md. Each pod adds the key "listen".
directory: /var/lib/cairn-postgres
http: :8008
password_file: /passwords/agent
superuser_password_file: /passwords/superuser
pg_hba:
  - host all all all scram-sha-256
