# Runs the parts of .ci/check and .ci/soak, which source this file. A failed part does not stop the others, so that one
# failure does not hide the next. Nothing is retried.

minutes() { printf '%dm%02ds' $(($1 / 60)) $(($1 % 60)); }

# show_failure PART repeats what has failed in a part, for readers who get only the end of the output: the first failed
# tests with their messages, or else the end of the log.
show_failure() {
	local log=$logs/$1.log
	echo
	echo "=== $1 has failed; from $log:"
	{ grep -m 4 -A 6 -E '^ *--- FAIL|^(panic|fatal error):' "$log" || tail -n 15 "$log"; } | cut -c 1-250
	grep -m 5 -E '^FAIL\s' "$log"
}

# run_parts PART... runs each part, prints each one's result, time and log, and fails if any has failed. The logs go to
# the directory $logs. Do not call it in a condition, where bash ignores a trap of ERR.
#
# The caller defines two functions: `run_part PART`, and `repeat_command PART...`, which prints how to run them again.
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
