# The path of Cairn's Debian package on the machine that runs Ansible. It is required.
cairn_package: ""

# The arguments of cairn setup. An empty list creates a cluster without a database.
cairn_setup: [postgres]

# Variables for cairn setup, such as AWS_SECRET_ACCESS_KEY. They appear in no log, and in no process's arguments.
cairn_secrets: {}

# The other packages to install.
cairn_database_packages: "{{ ['postgresql', 'pgbackrest'] if 'postgres' in cairn_setup else [] }}"
