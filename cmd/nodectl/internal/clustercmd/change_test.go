package clustercmd

import (
	"regexp"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

func TestTheAdviceNamesOnlyCopies(t *testing.T) {
	card := api.FormerDevice{Kind: "smartcard-hsm", Serial: "S", Name: "node-a", Open: 1, OnlyCopies: `rsa-1024 "Old VPN"`}
	var o changeOptions
	var keepAdvice string
	advice := func() string {
		d := api.DKEK{FormerDevices: []api.FormerDevice{card}, Rekey: &api.Rekey{Step: api.RekeyDone, FormerKCV: "01"}}
		return strings.Join(o.nextSteps(d, nil, keepAdvice), "\n")
	}
	if got := advice(); !regexp.MustCompile(`rsa-1024 "Old VPN".*wipe or destroy.*--kept`).MatchString(got) {
		t.Errorf("about a removed card: %s", got)
	}
	keepAdvice = hints.RescueFirst
	if got := advice(); !strings.Contains(got, "rescue") || strings.Contains(got, "wipe or destroy") {
		t.Errorf("while a second cluster runs: %s", got)
	}
	card.Kept = "in the safe"
	if got := advice(); got != "" {
		t.Errorf("about a kept card: %s", got)
	}
	o.Retire = true
	if got := advice(); !regexp.MustCompile(`rsa-1024 "Old VPN" in device S.*\nthen destroy the escrow`).MatchString(got) {
		t.Errorf("about the old share files: %s", got)
	}
}
