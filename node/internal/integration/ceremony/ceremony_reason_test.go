package ceremony_test

import (
	"fmt"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/dev/testage"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

const (
	outageMarker = "[outage accepted]"
	stepMarker   = "[plan 0123456789abcdef0123456789abcdef step 1]"
)

func notLostMarker(serial string) string { return "[device " + serial + " is not lost]" }

func TestAReasonAcceptsNoOutage(t *testing.T) {
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startWithCards(t, 2)
		r.pull(r.Members[1])
		_, err := clustertest.CeremoniesOf(r.Members[0].Node).OpenRekey(t.Context(), node.CeremonyOptions{Reason: outageMarker})
		wantText(t, fmt.Sprint(err), "no other device could serve")
	})
}

func TestAReasonOverridesNoLoss(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 1)
		serial := serialOf(c.Leader())
		recordLoss(c, serial)
		_, err := clustertest.CeremoniesOf(c.Leader().Node).OpenRekey(t.Context(), node.CeremonyOptions{Reason: notLostMarker(serial)})
		wantLostRefusal(t, err, serial)
	})
}

func TestAReasonAllowsNoCollection(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 1)
		request := api.EscrowRequest{Threshold: 2, CeremonyTerms: api.CeremonyTerms{Reason: stepMarker}}
		for _, name := range []string{"x", "y"} {
			identity, err := testage.GenerateIdentity()
			clustertest.Must(t, err)
			person := api.EscrowPerson{Name: name, Recipient: identity.Recipient().String()}
			request.People = append(request.People, person)
		}
		opened, err := clustertest.Dial(c, c.Operators[0], c.Leader()).DKEKEscrow(t.Context(), request)
		clustertest.Must(t, err)
		signed, err := fsm.ParseCeremonyRequest(opened.Open)
		if clustertest.Must(t, err); signed.AllowsCollection() {
			t.Error("the reason allows the collection of the files")
		}
	})
}

func atVersion14(m *nodetest.Member) { m.Config.Memory.ReadUpTo(fsm.PlainReasonSince - 1) }

func TestVersion14RefusesMarkersAndNotLost(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startRekeying(t, 1, nodetest.Options{Configure: atVersion14})
		m := r.Leader()
		for want, options := range map[string]node.CeremonyOptions{
			"--accept-outage":         {Reason: outageMarker},
			"--not-lost SERIAL":       {Reason: notLostMarker("S")},
			"nodectl cluster upgrade": {NotLost: []string{"S"}},
		} {
			_, err := clustertest.CeremoniesOf(m.Node).OpenRekey(t.Context(), options)
			wantText(t, clustertest.WithHint(err), want)
		}

		// These are the requests with which the nodectl of 0.8.0 implements --accept-outage.
		r.stepWith(clustertest.CeremoniesOf(m.Node).OpenRekey, node.CeremonyOptions{Reason: outageMarker, AcceptOutage: true})
		_, err := clustertest.CeremoniesOf(m.Node).OpenRewrap(t.Context(), m.ID(), m.ID(), node.CeremonyOptions{Reason: outageMarker})
		clustertest.Must(t, err)
	})
}
