# Reads the output of `cargo test`. Prints the modules with tests that were left to the full set, and one line of totals.
/ \.\.\. ignored, full set: / {
    module = $2
    sub(/::[^:]*$/, "", module)
    sub(/.* full set: /, "")
    count[$0]++
    left++
    if (!seen[$0, module]++) modules[$0] = modules[$0] " " module
}

/^test result: / {
    passed += $4
    failed += $6
}

END {
    if (left) print "Left to `make test-all`:"
    wrap = "sort | fold -s -w 120"
    for (reason in count) printf "  %s (%d):%s\n", reason, count[reason], modules[reason] | wrap
    close(wrap)
    printf "%d passed, %d failed%s\n", passed, failed, (left ? ", " left " skipped" : "")
}
