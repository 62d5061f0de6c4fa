package safety_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
)

func TestLastCopies(t *testing.T) {
	holding := func(requests ...byte) (q safety.Quarantine) {
		for _, r := range requests {
			q.Keys = append(q.Keys, safety.QuarantinedKey{Request: fsm.RequestID{r}, Label: fmt.Sprint("k", r%100)})
		}
		return q
	}
	truncated := holding(1)
	truncated.Truncated = true
	// A repeated request may have created different keys, which only their public keys tell apart.
	withPublic := func(public byte) safety.Quarantine {
		q := holding(1)
		q.Keys[0].Public = dkek.Fingerprint{public}
		return q
	}
	for name, test := range map[string]struct {
		leaving, staying safety.Quarantine
		state            string // of the device that stays
		want             string // the labels
	}{
		"only the other has keys":     {holding(), holding(1), "ready", ""},
		"the other has a copy":        {holding(1), holding(1, 2), "ready", ""},
		"the other has one of two":    {holding(1, 2), holding(1), "ready", "k2"},
		"another key with that label": {holding(1), holding(101), "ready", "k1"},
		"the other device is gone":    {holding(1), holding(1), "gone", "k1"},
		"too many to compare":         {truncated, truncated, "ready", "..."},
		"another key of that request": {withPublic(1), withPublic(2), "ready", "k1"},
		"the same public key":         {withPublic(1), withPublic(1), "ready", ""},
		"a copy without a public key": {withPublic(1), holding(1), "ready", ""},
	} {
		facts := safety.Facts{Devices: []safety.Device{
			{Node: dkek.NodeID{1}, Device: fsm.Device{State: "ready"}, Responsive: true, Quarantine: test.leaving},
			{Node: dkek.NodeID{2}, Device: fsm.Device{State: test.state}, Responsive: true, Quarantine: test.staying},
		}}
		_, labels, _ := strings.Cut(facts.DescribeLastCopies(dkek.NodeID{1}), "(")
		if labels = strings.TrimSuffix(labels, ")"); labels != test.want {
			t.Errorf("%s: got %q, want %q", name, labels, test.want)
		}
	}
}
