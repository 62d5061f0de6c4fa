package service

import (
	"fmt"
	"strings"
	"syscall"
	"testing"
)

func TestOnlyTheJournalGetsPriorities(t *testing.T) {
	var stderr syscall.Stat_t
	if err := syscall.Fstat(syscall.Stderr, &stderr); err != nil {
		t.Fatal(err)
	}
	for stream, want := range map[string]string{
		fmt.Sprintf("%d:%d", stderr.Dev, stderr.Ino):   "<4>level=WARN msg=late\n",
		fmt.Sprintf("%d:%d", stderr.Dev, stderr.Ino+1): "time=", // inherited from a service, but stderr was redirected
		"": "time=",
	} {
		t.Setenv("JOURNAL_STREAM", stream)
		var out strings.Builder
		NewLog(&out).Logger.Warn("late")
		if !strings.HasPrefix(out.String(), want) {
			t.Errorf("JOURNAL_STREAM=%s: the log has %q, want %q", stream, &out, want)
		}
		out.Reset()
		fmt.Fprint(NewErrorWriter(&out), "failed")
		if (out.String() == "<3>failed") != (want != "time=") {
			t.Errorf("JOURNAL_STREAM=%s: the final error is %q", stream, &out)
		}
	}
}
