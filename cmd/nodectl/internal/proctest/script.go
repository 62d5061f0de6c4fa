package proctest

import (
	"errors"
	"strconv"

	"github.com/rogpeppe/go-internal/testscript"
)

// ExitCommand runs a command, and checks its exit code.
func ExitCommand(ts *testscript.TestScript, _ bool, args []string) {
	err := ts.Exec(args[1], args[2:]...)
	got := "0"
	var ended interface{ ExitCode() int }
	if errors.As(err, &ended) {
		got = strconv.Itoa(ended.ExitCode())
	}
	if got != args[0] {
		ts.Fatalf("exit code %s, not %s", got, args[0])
	}
}
