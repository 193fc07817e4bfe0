#!/usr/bin/env bash
# nextest runs each Rust test through this: cpu-time.sh BINARY ARGUMENTS...
# It adds the CPU time of the test and its child processes to the file $CPU_REPORT, for reports.py.
name=
previous=
for word in "$@"; do
    [ "$previous" != --exact ] || name=$word
    previous=$word
done
[ -n "$name" ] || exec "$@" # nextest only lists the tests.
binary=${1##*/}
TIMEFORMAT="%U %S ${binary%-*} $name"
# The test's own errors pass by the report.
{ time "$@" 2>&3 3>&-; } 3>&2 2>>"$CPU_REPORT"
