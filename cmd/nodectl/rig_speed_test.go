//go:build rig

package main

import (
	"encoding/json"
	"os"
	"strings"
	"testing"
	"text/tabwriter"
	"time"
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
		t.Fatalf("%s is %q: want a time like 100ms", rigTakes, os.Getenv(rigTakes))
	}
	p, yard := &processes{t: t, dir: t.TempDir()}, newContainers(t)
	yard.operator(p.dir)
	var doors []string
	for i := range rigNodes {
		doors = append(doors, yard.api(i))
	}
	p.doors = strings.Join(doors, ",")
	p.nodectl(nil, "cluster", "refresh")

	var result speedResult
	lasts := max(50*takes, 3*time.Second) // one signature more or less is 2 % of a card's rate
	if err := json.Unmarshal([]byte(p.nodectl(nil, "device", "speed", "--callers", "16", "--for", lasts.String(), "-o", "json")), &result); err != nil {
		t.Fatal(err)
	}
	table := tabwriter.NewWriter(t.Output(), 0, 0, 2, ' ', 0)
	result.show(table)
	table.Flush()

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
