contact_links:
  - name: Report a vulnerability
    url: https://github.com/cairndb/cairn/security/advisories/new
    about: Report security problems privately, never in an issue.
