# Runs cairn_command with cairn_variables. The keyword "environment" would put them into the arguments of a shell.
- name: Run the command
  ansible.builtin.shell:
    cmd: eval "$(cat)" && exec {{ cairn_command }} -o json
    stdin: "{% for name, value in cairn_variables.items() %}export {{ name }}={{ value | quote }}; {% endfor %}"
  register: cairn_result
  changed_when: cairn_result.rc != 0 or (cairn_result.stdout | from_json).changed
  failed_when: false
  no_log: true

- name: Report a failure
  ansible.builtin.fail:
    msg: "{{ cairn_result.stderr }}"
  when: cairn_result.rc != 0

# With --no-wait, setup succeeds and returns a token if machines are missing.
- name: Report missing machines
  ansible.builtin.fail:
    msg: The cluster has too few machines, so the setup has not finished. Add hosts, and run the play again.
  when: cairn_must_finish | default(false) and 'token' in (cairn_result.stdout | from_json)
