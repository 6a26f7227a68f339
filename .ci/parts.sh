# Runs the parts of .ci/check, .ci/soak and .ci/bench, which source this file. A failed part does not stop the
# others, so that one failure does not hide the next. Nothing is retried.

minutes() { printf '%dm%02ds' $(($1 / 60)) $(($1 % 60)); }

# use NAME makes the rest of the part run that version of a server, such as mysql-8.0.
use() {
	local bin
	bin=$(.ci/deps "$1") || exit
	echo "Using $1 from $bin."
	PATH=$bin:$PATH

	[[ $1 != mysql-* ]] || mysqld --version || exit # the tests would fall back to another version
}

# show_failure PART repeats what has failed in a part, for readers who get only the end of the output: the first failed
# tests with their messages, or else the end of the log.
show_failure() {
	local log=$logs/$1.log
	echo
	echo "=== $1 has failed; from $log:"
	{ grep -m 4 -A 6 -E '^ *--- FAIL|^(panic|fatal error):' "$log" || tail -n 15 "$log"; } | cut -c 1-250
	grep -m 5 -E '^FAIL\s' "$log"
}

# run_part NAME runs every command of the function part_NAME, and fails if any has failed. Do not call it in a condition,
# where bash ignores the trap.
run_part() (
	failed=0
	set -o errtrace
	trap 'failed=1' ERR
	"part_$1"
	exit $failed
)

# check_part_names NAME... exits unless there is a function part_NAME for each name.
check_part_names() {
	local part
	for part; do
		if ! declare -F "part_$part" >/dev/null; then
			echo "There is no part named $part. The parts are: $(all_parts)" >&2
			exit 2
		fi
	done
}

all_parts() { declare -F | sed -n 's/^declare -f part_//p' | xargs; }

# run_parts PART... runs each part, prints each one's result, time and log, and fails if any has failed. The logs go to
# the directory $logs. Do not call it in a condition, where bash ignores a trap of ERR.
#
# The caller defines `repeat_command PART...`, which prints how to run parts again, and may redefine run_part.
run_parts() {
	local part began status result failures=()
	mkdir -p "$logs" || exit
	: >"$logs/summary"
	trap 'exit 130' INT # Ctrl-C ends the whole run, not only the current part

	for part; do
		echo "=== $part, seed $TEST_SEED"
		began=$SECONDS
		run_part "$part" 2>&1 </dev/null | tee "$logs/$part.log"
		status=${PIPESTATUS[0]}

		result=ok
		if ((status != 0)); then
			result=FAIL
			failures+=("$part")
		elif grep -q '^Skipped for lack of' "$logs/$part.log"; then # see test/support/skip
			result=skip
		fi
		printf '%-4s  %-16s %8s  %s\n' $result "$part" "$(minutes $((SECONDS - began)))" "$logs/$part.log" >>"$logs/summary"
	done

	echo "${#failures[@]} of $# parts failed in $(minutes $SECONDS), with seed $TEST_SEED." >>"$logs/summary"
	if ((${#failures[@]} > 0)); then
		echo "To repeat them: $(repeat_command "${failures[@]}")" >>"$logs/summary"
	fi
	for part in "${failures[@]}"; do
		show_failure "$part"
	done
	echo
	cat "$logs/summary"
	((${#failures[@]} == 0))
}
