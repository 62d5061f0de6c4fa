package cli_test

import (
	"testing"
	"time"

	"github.com/spf13/pflag"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
)

func TestSecondsVar(t *testing.T) {
	flags := pflag.NewFlagSet("", pflag.ContinueOnError)
	var stale time.Duration
	cli.SecondsVar(flags, &stale, "stale-for", time.Hour, "`DURATION`")
	if err := flags.Parse([]string{"--stale-for", "900ms"}); err == nil || stale != time.Hour {
		t.Errorf("900ms: %v, %v", stale, err)
	}
	if err := flags.Parse([]string{"--stale-for", "1w"}); err != nil || stale != 168*time.Hour {
		t.Errorf("1w: %v, %v", stale, err)
	}
}
