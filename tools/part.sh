#!/usr/bin/env bash
# Copies the part K/N of standard input: every Nth line, starting with line K.
[[ ${1:-} =~ ^([1-9][0-9]*)/([1-9][0-9]*)$ ]] || { echo "invalid part \"${1:-}\": write K/N, such as 2/3" >&2; exit 2; }
exec awk -v k="${BASH_REMATCH[1]}" -v n="${BASH_REMATCH[2]}" 'NR % n == k % n'
