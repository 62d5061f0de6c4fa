//go:build faults

package faults

import (
	"context"
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// The leader's clock is set ahead while everything runs. Everything works at the other members. If the leader opens
// a ceremony while it is two hours ahead, nodectl names the clock and signs nothing, unless the caller accepts the
// difference.
func TestLiarByItsClock(t *testing.T) {
	t.Parallel()
	p := proctest.StartCluster(t, 3)
	var leader, honest *proctest.Node
	status, _, err := p.Client(p.Nodes[0]).Status(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	for _, m := range status.Members {
		for _, n := range p.Nodes {
			if n.Name == m.Name && m.Leader {
				leader = n
			} else if n.Name == m.Name {
				honest = n
			}
		}
	}
	setClock := func(hours int) {
		t.Helper()
		if err := os.WriteFile(leader.ClockFile(), fmt.Append(nil, hours*3600), 0o600); err != nil {
			t.Fatal(err)
		}
		want := fmt.Sprintf("%s's clock is %s ahead of", leader.Name, words.Count(hours, "hour"))
		p.Eventually("status names the clock", func(ctx context.Context) error {
			status, _, err := p.Client(honest).Status(ctx)
			if !strings.Contains(strings.Join(status.Warnings, "\n"), want) {
				return fmt.Errorf("%q, %w", status.Warnings, err)
			}
			return nil
		})
	}
	at := func(args ...string) []string { return append([]string{"--addr", honest.Addr}, args...) }

	setClock(1)
	p.Route(nil, at("token")...)
	p.Nodectl(nil, at("dkek", "drill")...)

	setClock(2)
	p.Route(nil, at("token")...)
	p.Nodectl(nil, at("dkek", "drill")...)
	code, _, said := p.Try(nil, "--addr", leader.Addr, "dkek", "drill")
	for _, part := range []string{"the ceremony would expire", leader.Name, "Nothing was approved, and ceremony", "--clocks-apart 121m"} {
		if code != 1 || !strings.Contains(said, part) {
			t.Errorf("exit %d, want %q in\n%s", code, part, said)
		}
	}
	p.Nodectl(nil, "--addr", leader.Addr, "dkek", "drill", "--clocks-apart", "2h1m")
	p.Nodectl(nil, at("key", "create", "k", "--type", "ecdsa-p256")...)
	p.Nodectl(nil, at("key", "delete", "k", "--yes")...)
}
