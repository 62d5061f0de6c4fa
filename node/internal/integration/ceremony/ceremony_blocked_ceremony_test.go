package ceremony_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A device that vanished while it was filled needs its SO-PIN again, which somebody has to enter.
// Every node says so, of the ceremony and in its status, and none tells people to create a DKEK
// while one is being created.
func TestACeremonySaysWhatItWaitsFor(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Blank: true})
		for _, m := range c.Members {
			m.Close()
			m.Config.Device.SOPIN = nil
			m.Start()
		}
		c.Leader()
		for _, m := range c.Members {
			if err := clustertest.DeviceOf(m.Node).EnterSOPIN(clustertest.SecretOf(nodetest.SOPIN)); err != nil {
				t.Fatal(err)
			}
		}
		stuck, other := c.Members[2], c.Members[0]
		stuck.Device.Plan(hsmtest.Plan{Op: hsmtest.OpInitialise})
		opened, err := c.Leader().OpenCreate(t.Context(), node.CeremonyOptions{})
		if err != nil {
			t.Fatal(err)
		}
		c.Approve(opened.ID, 1)
		b := clustertest.NewBrowser(t, c, c.Operators[0].Key)
		show := func() api.Ceremony {
			return clustertest.Decode[api.Ceremony](t, b.Get(other, "/v1/ceremony?id="+opened.ID.String()))
		}
		c.Eventually("the ceremony says what it waits for", func() bool { return len(show().Waiting) > 0 })
		virtualtime.Sleep(time.Minute)
		waiting := show().Waiting
		if len(waiting) != 1 || waiting[0].Node != stuck.Name || !strings.Contains(waiting[0].Why, "SO-PIN is required") ||
			!strings.Contains(waiting[0].Why, "nodectl device enter so-pin") {
			t.Errorf("it waits for %+v", waiting)
		}
		status := clustertest.Decode[api.Status](t, b.Get(other, "/v1/status"))
		warned := false
		for i, topic := range status.Topics {
			warned = warned || topic == api.TopicCeremony && strings.Contains(status.Warnings[i], stuck.Name+": ") &&
				strings.Contains(status.Warnings[i], "SO-PIN")
		}
		if !warned || len(status.Ceremonies) != 1 || len(status.Ceremonies[0].Waiting) != 1 {
			t.Errorf("the status warns of %q", status.Warnings)
		}
		if missing := status.Node.Missing; strings.Contains(missing, "set-up is unfinished") ||
			!strings.Contains(missing, "nodectl ceremony show "+opened.ID.String()) {
			t.Errorf("a node says that it lacks %q", missing)
		}
		c.Members[1].Crash() // it has done its part
		virtualtime.Sleep(time.Minute)
		if waiting := show().Waiting; len(waiting) != 1 {
			t.Errorf("it waits for %+v", waiting)
		}
		c.Members[1].Start()

		if err := clustertest.DeviceOf(stuck.Node).EnterSOPIN(clustertest.SecretOf(nodetest.SOPIN)); err != nil {
			t.Fatal(err)
		}
		c.Done(opened.ID)
		if waiting := show().Waiting; len(waiting) != 0 {
			t.Errorf("after its end it waits for %+v", waiting)
		}
	})
}

// After a wrong SO-PIN was entered, everybody sees that the device has rejected it, until somebody
// enters another one.
func TestARejectedSOPINStaysVisible(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, m, _, _ := startGiven(t, false)
		m.Close()
		m.Config.Device.SOPIN = nil
		m.Start()
		c.Leader()
		const wrong = "4444444444444444"
		tries := soTries(t, m)
		if err := clustertest.DeviceOf(m.Node).EnterSOPIN(clustertest.SecretOf(wrong)); err != nil {
			t.Fatal(err)
		}
		id := clustertest.OpenProvision(t, c.Leader(), node.CeremonyOptions{Node: m.ID()})
		c.Approve(id, 1)
		b := clustertest.NewBrowser(t, c, c.Operators[0].Key)
		says := func() string {
			for _, w := range clustertest.Decode[api.Ceremony](t, b.Get(c.Leader(), "/v1/ceremony?id="+id.String())).Waiting {
				if w.Node == m.Name {
					return w.Why
				}
			}
			return ""
		}
		c.Eventually("the rejection is shown", func() bool { return strings.Contains(says(), "SO-PIN") })
		virtualtime.Sleep(2 * time.Minute)
		if why := says(); !strings.Contains(why, fmt.Sprintf("wrong SO-PIN: %d tries left", tries-1)) || !strings.Contains(why, "nodectl device enter so-pin") {
			t.Errorf("after two minutes it says %q", why)
		}
		if err := clustertest.DeviceOf(m.Node).EnterSOPIN(clustertest.SecretOf(wrong)); !errors.Is(err, node.ErrPINRejected) ||
			!strings.Contains(err.Error(), "device enter so-pin") ||
			strings.Contains(err.Error(), "enter pin") {
			t.Errorf("the same one again: %v", err)
		}
		if why := says(); !strings.Contains(why, "wrong SO-PIN") {
			t.Errorf("then it says %q", why)
		}
		if left := soTries(t, m); left != tries-1 {
			t.Errorf("%d tries are left of %d", left, tries)
		}
		if err := clustertest.DeviceOf(m.Node).EnterSOPIN(clustertest.SecretOf(clustertest.CustomSOPIN)); err != nil {
			t.Fatal(err)
		}
		c.Done(id)
	})
}

// A ceremony names a recipient that does not answer.
func TestACeremonyNamesASilentRecipient(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		asked, away := c.Members[0], c.Members[2]
		opened, err := clustertest.CeremoniesOf(asked.Node).OpenReshare(t.Context(), node.CeremonyOptions{})
		clustertest.Must(t, err)
		away.Crash()
		c.Approve(opened.ID, 1)
		virtualtime.Sleep(time.Minute)
		var shown api.Ceremony
		clustertest.Call(c, asked, api.CeremonyShow, api.CeremonyQuery{ID: opened.ID.String()}, &shown)
		if w := shown.Waiting; len(w) != 1 || w[0].Node != away.Name || !strings.Contains(w[0].Why, "does not respond") {
			t.Errorf("it waits for %+v", w)
		}
	})
}

// The hint for a spare that was unplugged does not lead to the node's own device.
func TestACeremonyAsksForTheSpare(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		card := newScratchCard()
		var unplugged atomic.Bool
		c, m := clustertest.StartScratch(t, 2, func(ctx context.Context) (hsm.Token, error) {
			if unplugged.Load() {
				return hsm.Token{}, hsm.ErrGone
			}
			return card.open(ctx)
		})
		opened, err := clustertest.CeremoniesOf(c.Leader().Node).OpenDrill(t.Context(), node.CeremonyOptions{Node: m.ID()})
		if err != nil {
			t.Fatal(err)
		}
		unplugged.Store(true)
		c.Approve(opened.ID, 1)
		virtualtime.Sleep(time.Minute)
		b := clustertest.NewBrowser(t, c, c.Operators[0].Key)
		waiting := clustertest.Decode[api.Ceremony](t, b.Get(m, "/v1/ceremony?id="+opened.ID.String())).Waiting
		if len(waiting) != 1 || !strings.Contains(waiting[0].Why, "plug in the spare at "+m.Name) {
			t.Errorf("it waits for %+v", waiting)
		}
	})
}
