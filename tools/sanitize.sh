#!/usr/bin/env bash
# Usage: go test -exec tools/sanitize.sh ...
#
# Runs a test binary so that it compiles the C modules with the address and undefined-behaviour sanitizers, and so that
# stock servers can load them. It fails if any process has reported an error, even if the tests have passed: they expect
# servers to crash. Needs gcc with libasan and libubsan.
set -euo pipefail

dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
chmod 755 "$dir"
mkdir -m 1777 "$dir/reports" # the servers may run as other users

cat >"$dir/cc" <<END
#!/bin/sh
unset LD_PRELOAD
: >"$dir/reports/.compiled"
exec gcc "\$@" -g -O1 -fno-omit-frame-pointer -fsanitize=address,undefined -fno-sanitize-recover=all
END
chmod 755 "$dir/cc"

gcc -D_GNU_SOURCE -DREPORTS="\"$dir/reports\"" -shared -fPIC -Wl,-z,initfirst -o "$dir/preload.so" -x c - <<'END'
#include <dlfcn.h>
#include <stdio.h>

void __asan_init(void);

/* PostgreSQL hangs if the sanitizer starts only within the constructor of one of its libraries. */
__attribute__((constructor)) static void start(void)
{
	__asan_init();
}

/* Valkey loads modules with RTLD_DEEPBIND, which the address sanitizer refuses. */
void *dlopen(const char *path, int flags)
{
	void *(*next)(const char *, int) = dlsym(RTLD_NEXT, "dlopen");

	return next(path, flags & ~RTLD_DEEPBIND);
}

/* Reports of undefined behaviour go to the server's log, which a test that passes deletes. */
void __ubsan_on_report(void)
{
	void (*describe)(const char **, const char **, const char **, unsigned *, unsigned *, char **) =
		dlsym(RTLD_DEFAULT, "__ubsan_get_current_report_data");
	const char *kind, *message, *file;
	unsigned line, column;
	char *address;
	FILE *report = fopen(REPORTS "/undefined", "a");

	describe(&kind, &message, &file, &line, &column, &address);
	if (report != NULL) {
		fprintf(report, "%s:%u:%u: %s: %s\n", file, line, column, kind, message);
		fclose(report);
	}
}
END

# The servers free little before they exit, so leaks are not reported.
status=0
CC=$dir/cc \
	LD_PRELOAD="$dir/preload.so $(gcc -print-file-name=libasan.so) $(gcc -print-file-name=libubsan.so)" \
	ASAN_OPTIONS="log_path=$dir/reports/address:detect_leaks=0:verify_asan_link_order=0" \
	"$@" || status=$?

if [ ! -e "$dir/reports/.compiled" ]; then
	echo "SKIPPED sanitizers: the tests have compiled no module"
elif compgen -G "$dir/reports/*" >/dev/null; then
	head -n 40 "$dir"/reports/*
	echo "FAIL: the sanitizers have reported the errors above"
	status=1
fi
exit $status
