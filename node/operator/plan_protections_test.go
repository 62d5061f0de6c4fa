package operator_test

import (
	"context"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// onlyAES is a device that cannot hold the key of a replacing.
type onlyAES struct{ hsm.Device }

func (d onlyAES) Capabilities() hsm.Capabilities {
	c := d.Device.Capabilities()
	c.Types = []hsm.KeyType{hsm.AES256}
	return c
}

// leaveOneDevice blanks all devices but that of the old member.
func (r *replacing) leaveOneDevice() {
	for _, m := range r.Members[1:3] {
		clustertest.BlankDevice(r.Cluster, m)
	}
	virtualtime.Sleep(5 * time.Second)
}

func (r *replacing) addUnfitSpare() {
	m := r.Add()
	m.Close()
	m.NewDevice()
	m.Config.Device.Device = onlyAES{m.Device}
	m.Start()
	virtualtime.Sleep(5 * time.Second)
	r.request.With = m.Name
}

func wantWarningLine(t *testing.T, p *operator.Plan, text string) {
	t.Helper()
	if !slices.ContainsFunc(p.Lines, func(l operator.Line) bool { return l.Warning && strings.Contains(l.Text, text) }) {
		t.Errorf("the review does not warn %q: %v", text, p.Lines)
	}
}

func TestAPlanKeepsTheLastDeviceOfAKey(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		r.addUnfitSpare()
		p := r.wantPlan("provision reshare remove backup")
		wantWarningLine(t, p, "cannot hold 1 key version")

		r.leaveOneDevice()
		_, err := r.plan()
		r.wantStopped(err, operator.GuardDevices)
		r.wantStopped(r.run(p), operator.GuardDevices) // it was drafted while the others had the key
		clustertest.CheckSignAt(t, r.old, "k")
		clustertest.WantProtection(r.Cluster, r.Members[1], api.ProtectionPlans, api.ProtectionBad, 1)

		r.request.AcceptLoss = true
		p = r.wantPlan("remove backup")
		must(t, r.as(0).ApprovePlan(t.Context(), p))
		file, err := p.Encode()
		must(t, err)
		reviewed, err := r.as(1).ReadPlan(t.Context(), file)
		must(t, err)
		wantWarningLine(t, reviewed, "no working device can use 1 key version")
		must(t, r.run(p))
		clustertest.WantProtection(r.Cluster, r.Members[1], api.ProtectionKeyDevices, api.ProtectionBad, 1)
		clustertest.WantProtection(r.Cluster, r.Members[1], api.ProtectionPlans, api.ProtectionGood, 0)
	})
}

func TestAPlanWhoseAuthorIsKilledEarlyMayHaveBegun(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		r.lose(r.old)
		r.prepare("d")
		p := r.wantPlan("remove join provision reshare backup")
		op := r.as(0)
		r.approveAndExit(p)
		ctx, kill := context.WithCancel(t.Context())
		defer kill()
		op.FollowPlan(ctx, p, operator.PlanOptions{Progress: func(done int, _ string) {
			if done > 0 {
				r.Network.Unplug("127.0.2.1") // so that it cannot report its end
				kill()
			}
		}})
		r.Network.Plug("127.0.2.1")
		virtualtime.Sleep(16 * time.Second) // a plan is stopped once its author has not reported for 15 seconds
		clustertest.WantProtection(r.Cluster, r.Members[1], api.ProtectionPlans, api.ProtectionUnknown, 1)
	})
}

func TestAStoppedPlanOutlastsRestarts(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		r.lose(r.old)
		r.prepare("d")
		p := r.wantPlan("remove join provision reshare backup")
		want := func(state api.ProtectionState, count int) {
			t.Helper()
			clustertest.WantProtection(r.Cluster, r.Members[1], api.ProtectionPlans, state, count)
		}
		r.approveAndExit(p)
		ctx, stop := context.WithCancel(t.Context())
		ended := make(chan error)
		go func() { ended <- r.follow(ctx, 0, func() (*operator.Plan, error) { return p, nil }) }()
		virtualtime.Sleep(time.Minute)
		want(api.ProtectionGood, 0) // it waits for the other operator to sign
		stop()
		<-ended
		r.CrashAll(r.Members[1:]...)
		for _, m := range r.Members[1:] {
			m.Start()
		}
		virtualtime.Sleep(time.Minute)
		want(api.ProtectionBad, 1)
		must(t, r.as(0).CancelPlan(t.Context(), p, ""))
		want(api.ProtectionGood, 0)
	})
}

// The shares are good, so the advice on shares would lead nowhere.
func TestAReplacementThatSinksPreventNamesTheDiagnosis(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		r.request.With = r.Add().Name
		for _, m := range r.Members {
			m.Close()
			m.Config.AuditSinks = []node.AuditSink{{URL: "file:" + t.TempDir() + "/missing/audit", Required: true}}
			m.Start()
		}
		virtualtime.Sleep(time.Minute)
		if _, err := r.plan(); !strings.Contains(operator.Hint(err), "cluster diagnose") {
			t.Errorf("%v: %s", err, operator.Hint(err))
		}
		r.lose(r.old)
		if st, said := clustertest.StatusOn(r.Cluster, r.Members[1], api.TopicMargin); said == "" {
			t.Errorf("the failing sinks hide that no further node may be lost: %q", st.Warnings)
		}
	})
}
