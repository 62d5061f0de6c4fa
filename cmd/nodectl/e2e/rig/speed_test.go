//go:build rig

package rig

import (
	"encoding/json"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
)

const (
	// rigTakes is the environment variable for how long the cards of the rig take for a signature.
	rigTakes = "KEYCUSTODIAN_RIG_TAKES"
	// rigShare is the share of the sum of their rates that the cards must reach together. Tests on
	// virtual time demand 0.95. Here the nodes, the cards and the callers share one machine.
	rigShare = 0.9
)

// Five emulated cards that take their time sign about as fast together as the sum of them. The test
// measures real time, so only make rig-speed runs it.
func TestRigSpeed(t *testing.T) {
	if os.Getenv(rigTakes) == "" {
		t.Skip("make rig-speed runs it")
	}
	takes, err := time.ParseDuration(os.Getenv(rigTakes))
	if err != nil || takes <= 0 {
		t.Fatalf("%s is %q: want a time like 170ms", rigTakes, os.Getenv(rigTakes))
	}
	p, machines := &proctest.Cluster{T: t, Dir: t.TempDir()}, newContainers(t)
	machines.operator(p.Dir)
	var doors []string
	for i := range rigNodes {
		doors = append(doors, machines.api(i))
	}
	p.Addresses = strings.Join(doors, ",")
	p.Nodectl(nil, "cluster", "refresh")

	var result struct {
		Devices []struct{ Node, Why string }
		Sum     float64
		Cluster []struct {
			Callers     int
			Rate, Share float64
		}
	}
	lasts := max(50*takes, 3*time.Second) // one signature more or less is 2 % of a card's rate
	printed := p.Nodectl(nil, "device", "speed", "--callers", "16", "--for", lasts.String(), "-o", "json")
	if err := json.Unmarshal([]byte(printed), &result); err != nil {
		t.Fatal(err)
	}
	t.Logf("%+v", result)

	for _, d := range result.Devices {
		if d.Why != "" {
			t.Fatalf("the card of %s was not measured: %s", d.Node, d.Why)
		}
	}
	// The sum is a measure only if the cards are the limit, and not the machine.
	can := float64(len(rigNodes)) / takes.Seconds()
	if result.Sum < 0.8*can || result.Sum > 1.05*can {
		t.Fatalf("the cards alone make %.1f signatures a second, and should make %.1f: a busy machine needs a longer TAKES", result.Sum, can)
	}
	for _, row := range result.Cluster {
		if row.Callers >= len(rigNodes) && row.Share < rigShare {
			t.Errorf("%d callers get %.1f signatures a second, %.2f of the sum of the cards; want %.2f", row.Callers, row.Rate, row.Share, rigShare)
		}
	}
}
