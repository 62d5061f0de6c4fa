package operator_test

import (
	"context"
	"crypto/rand"
	"crypto/x509"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

func wantMatch(t *testing.T, text, pattern string) {
	t.Helper()
	if !regexp.MustCompile(pattern).MatchString(text) {
		t.Errorf("no match for %s in: %s", pattern, text)
	}
}

// removedDeviceWarnings returns the status's warnings about removed devices.
func removedDeviceWarnings(t *testing.T, op *operator.Operator) string {
	t.Helper()
	virtualtime.Sleep(5 * time.Second)
	st, err := op.Client().ClusterStatus(t.Context())
	must(t, err)
	return strings.Join(slices.DeleteFunc(st.Warnings, func(w string) bool { return !strings.Contains(w, ", last used by ") }), "\n")
}

// renewCertificate stores a new certificate with the key in slot 1 while the card's node is stopped.
func (s cardSite) renewCertificate(t *testing.T) {
	old, err := x509.ParseCertificate(s.card.certificate)
	must(t, err)
	template := &x509.Certificate{NotAfter: old.NotAfter.AddDate(1, 0, 0)}
	renewed, err := x509.CreateCertificate(rand.Reader, template, template, old.PublicKey, s.people[0].Key)
	must(t, err)
	s.nodes[0].Close()
	s.card.guarded = false
	d, err := s.card.open(t.Context())
	must(t, err)
	must(t, d.Login(t.Context(), clustertest.SecretOf(nodetest.PIN)))
	s.card.store(1, renewed)
	must(t, d.Close())
	s.nodes[0].Start()
	virtualtime.Sleep(time.Minute)
}

func TestARenewedCertificateBlocksTheErasure(t *testing.T) {
	testtier.Long(t)
	withOwnCard(t, func(t *testing.T, s cardSite) {
		s.moveIn()
		s.renewCertificate(t)
		ctx, m, op := t.Context(), s.nodes[0], s.connect(s.people[0])
		defer op.Close()
		device := clustertest.DeviceOf(m.Node)
		for slot := range ownKeys[5:] {
			must(t, device.DeleteQuarantined(ctx, hsm.Slot(5+slot)))
		}
		want := func(onlyCopies string) {
			t.Helper()
			if err := device.CheckCanReprovision(ctx); onlyCopies == "" {
				must(t, err)
			} else {
				wantText(t, err, onlyCopies)
			}
			virtualtime.Sleep(5 * time.Second)
			details, err := op.Client().DeviceInfo(ctx, api.DeviceQuery{Node: m.Name})
			must(t, err)
			row, _ := m.View().Member(m.ID())
			if row.Device.OnlyCopies != onlyCopies || (len(details.Aside) == 0) != (onlyCopies == "") {
				t.Fatalf("reported %q, quarantined %+v, want %q", row.Device.OnlyCopies, details.Aside, onlyCopies)
			}
		}
		const name = `certificate "Root CA"`
		want(name)
		wantText(t, device.DeleteQuarantined(ctx, 1), name) // the certificate would be deleted with its key
		_, _, err := device.WrapQuarantined(ctx, 0xCE01)
		wantText(t, err, "save it to a file") // the cluster's certificate may be the newer one

		stored, err := device.InspectKey(ctx, 1)
		must(t, err)
		must(t, clustertest.ErrOf(m.Client().SetCertificate(ctx, "root-ca", [][]byte{stored.Certificate})))
		want("")
		must(t, clustertest.ErrOf(m.Client().SetCertificate(ctx, "root-ca", [][]byte{s.card.certificate})))
		want(name)
		must(t, device.DeleteQuarantined(ctx, 0xCE01))
		want("")

		st, err := op.Client().ClusterStatus(ctx)
		must(t, err)
		card := slices.IndexFunc(st.Devices, func(d api.Device) bool { return d.Name == m.Name })
		wantMatch(t, describe.RekeyErasureWarning(ctx, op.Client(), st.Devices[card]), `ecdsa-p256 "Root CA"`)
	})
}

func TestTheApproverOfAnErasureSeesTheObjects(t *testing.T) {
	testtier.Long(t)
	withOwnCard(t, func(t *testing.T, s cardSite) {
		s.moveIn()
		alice, bob := s.connect(s.people[0]), s.connect(s.people[1])
		defer alice.Close()
		defer bob.Close()
		wantReview := func(err error, pattern string) {
			t.Helper()
			refusal, ok := errors.AsType[*api.Error](err)
			if !ok || refusal.Pending == nil {
				t.Fatalf("under dual control: %v", err)
			}
			review, err := bob.Review(t.Context(), refusal.Pending.Ceremony)
			must(t, err)
			wantMatch(t, fmt.Sprint(review.Lines), pattern)
		}
		_, err := alice.DeleteObject(t.Context(), s.nodes[0].Name, 5)
		wantReview(err, `rsa-1024 "weak", of which the cluster has no copy`)

		_, _, err = alice.WipeDevice(t.Context(), s.nodes[0].Name)
		wantReview(err, `quarantined objects.*rsa-1024 "weak"`)
		wantReview(err, `objects of other programs.*ecdsa-p256 "Root CA", ecdsa-p256 "tls"`)
	})
}

func TestTheAdviceAboutARemovedCardNamesItsObjects(t *testing.T) {
	testtier.Long(t)
	withOwnCard(t, func(t *testing.T, s cardSite) {
		s.moveIn()
		virtualtime.Sleep(5 * time.Second)
		ctx, m, op := t.Context(), s.nodes[0], s.connect(s.people[0])
		defer op.Close()
		member := api.Endpoint{ID: m.ID().String(), Name: m.Name}
		m.Close()
		m.NewDevice()
		m.Start()
		virtualtime.Sleep(time.Minute)
		m.Close()

		const advice = `the device held rsa-1024 "weak", ecdsa-p256 "does not wrap", .*"Brainpool",.*wipe or destroy.*--kept`
		wantMatch(t, removedDeviceWarnings(t, op), advice)
		wantMatch(t, fmt.Sprint(describe.FormerDevices(ctx, op.Client(), member)), advice)

		_, _, err := op.RetireDevice(ctx, api.RetireRequest{Serial: m.Name, Kept: true, Lost: true, Reason: "both"})
		wantText(t, err, "cannot be combined")
		_, _, err = op.RetireDevice(ctx, api.RetireRequest{Serial: m.Name, Kept: true, Reason: "in the safe"})
		must(t, err)
		if texts := describe.FormerDevices(ctx, op.Client(), member); texts != nil {
			t.Errorf("advice about a kept card: %q", texts)
		}
	})
}

func TestAKeptDeviceIsReportedUntilARekey(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx, c := t.Context(), nodetest.Start(t, 3)
		config := c.OperatorConfig(0)
		config.Confirm = func(context.Context, operator.Question) error { return nil }
		op, m := operator.New(config), c.Follower()
		m.Close()
		m.NewDevice()
		m.Start()
		wantMatch(t, removedDeviceWarnings(t, op), "wipe or destroy")
		opened, err := op.ReplaceDevice(ctx, api.ReplaceRequest{Node: m.Name})
		must(t, err)
		_, err = op.Wait(ctx, opened)
		must(t, err)

		_, _, err = op.RetireDevice(ctx, api.RetireRequest{Serial: m.Name, Kept: true, Reason: "in the safe"})
		must(t, err)
		warning := removedDeviceWarnings(t, op)
		wantMatch(t, warning, `is kept \(in the safe\) and still has the DKEK`)
		if strings.Contains(warning, "wipe") {
			t.Errorf("about a kept device: %s", warning)
		}

		must(t, withOneApprover(t, c).runAlone(clusterChange{Rekey: true}))
		if warning := removedDeviceWarnings(t, op); warning != "" || m.View().Count(fsm.TableFormerDevices) != 1 {
			t.Errorf("after the rekey, the device must be listed without a warning: %q", warning)
		}
	})
}

// Below command version 13, a node reports no names.
func TestOnlyCopiesAreReportedAfterTheRaise(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		older := func(m *nodetest.Member) { m.Config.Memory.ReadUpTo(12) }
		ctx, c := t.Context(), nodetest.StartWith(t, 1, nodetest.Options{Configure: older})
		m := c.Leader()
		_, err := m.Device.Generate(ctx, 7, hsm.AES256, hsm.Attributes{Label: "Old VPN"})
		must(t, err)
		m.Config.Memory.ReadUpTo(0)
		m.Restart()
		c.Eventually("the node reports the object", func() bool {
			row, ok := m.View().Member(m.ID())
			return ok && row.Device != nil && row.ReadsTo == fsm.CommandVersion &&
				row.Device.OnlyCopies == `aes-256 "Old VPN"`
		})
	})
}
