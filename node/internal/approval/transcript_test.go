package approval

import (
	"bytes"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// A share can be opened only for the release that it was sealed for: each part of the release
// changes the transcript.
func TestTranscriptNamesAllOfIt(t *testing.T) {
	t.Parallel()
	type release struct {
		VerifiedCeremony
		purpose           fsm.ReleasePurpose
		holder, recipient dkek.NodeID
		about             dkek.Hash
	}
	transcript := func(change func(r *release)) []byte {
		r := &release{VerifiedCeremony: VerifiedCeremony{Request: &fsm.CeremonyRequest{}}, purpose: fsm.ReleaseGather}
		change(r)
		b, err := r.ReleaseTranscript(r.purpose, r.holder, r.recipient, r.about)
		if err != nil {
			t.Fatal(err)
		}
		return b
	}
	plain := transcript(func(*release) {})
	for name, change := range map[string]func(r *release){
		"cluster":     func(r *release) { r.Request.Cluster[0]++ },
		"incarnation": func(r *release) { r.Request.Incarnation++ },
		"ceremony":    func(r *release) { r.Request.Ceremony[0]++ },
		"Open":        func(r *release) { r.RequestHash[0]++ },
		"approvals":   func(r *release) { r.approvalsHash[0]++ },
		"purpose":     func(r *release) { r.purpose = fsm.ReleaseDeal },
		"holder":      func(r *release) { r.holder[0]++ },
		"recipient":   func(r *release) { r.recipient[0]++ },
		"sharing":     func(r *release) { r.about[0]++ },
	} {
		if bytes.Equal(transcript(change), plain) {
			t.Errorf("another %s has the same transcript", name)
		}
	}
}
