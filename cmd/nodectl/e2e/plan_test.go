package e2e

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
)

// planCluster is a cluster under dual control, in which bob makes plans that alice must approve.
type planCluster struct{ *proctest.Cluster }

func startPlanCluster(t *testing.T) planCluster {
	return withDualControl(proctest.StartCluster(t, 1))
}

func withDualControl(p *proctest.Cluster) planCluster {
	addClient(p, "audrey", "--role", "auditor")
	p.Nodectl(nil, "person", "new", "bob", "--dir", p.Dir, "--no-passphrase")
	p.Nodectl(nil, "operator", "add", p.Path("bob.person"), "--wait")
	p.Nodectl(nil, "operator", "policy", "--approvals", "2", "--dual-control", "--wait")
	return planCluster{p}
}

// applyCommand returns bob's command line that adds a key, and a client who may use it. more is added to the file.
func (p planCluster) applyCommand(name, more string, flags ...string) []string {
	p.Nodectl(nil, "client", "new", "--out", p.Path(name+".pem"))
	file := writeInput(p.Cluster, name+".yaml", fmt.Appendf(nil, `
clients: {%s: {public: %[1]s.pem.pub, verbs: [sign, list], prefixes: [%[1]s/]}}
keys: {%[1]s/main: {type: ecdsa-p256, rotate-every: 90d}}
%s
version: 1
`, name, more))
	return append([]string{"--key", p.Path("bob.pem"), "apply", file, "--yes"}, flags...)
}

// start runs a command in the background. The result waits for it, and checks its exit code and its output.
func (p planCluster) start(args ...string) (ends func(code int, text string)) {
	var running sync.WaitGroup
	var got int
	var printed, said string
	running.Go(func() {
		got, printed, said = p.Try(nil, append([]string{"--timeout", proctest.SettleTime.String()}, args...)...)
	})
	p.T.Cleanup(running.Wait)
	return func(code int, text string) {
		p.T.Helper()
		running.Wait()
		p.T.Logf("nodectl %s\n%s%s", strings.Join(args, " "), said, printed)
		if got != code || !strings.Contains(printed+said, text) {
			p.T.Fatalf("exit code %d, want %d and %q", got, code, text)
		}
	}
}

// awaitPlan returns the ID of the only unfinished plan, once it waits for an approval.
func (p planCluster) awaitPlan() string {
	p.T.Helper()
	var list api.PostedPlans
	waits := func(r api.PlanReport) bool { return strings.Contains(r.Detail, "nodectl approve") }
	p.Eventually("a plan that waits", func(context.Context) error {
		_, printed, said := p.Try(nil, "ceremony", "list", "-o", "json")
		list = api.PostedPlans{}
		err := json.Unmarshal([]byte(printed), &list)
		if err != nil || len(list.Plans) != 1 || !slices.ContainsFunc(list.Plans[0].Reports, waits) {
			return errors.New(printed + said)
		}
		return nil
	})
	return list.Plans[0].ID
}

func (p planCluster) denyOpenCeremony() {
	open, err := p.Client().CeremonyList(p.T.Context(), api.CeremonyListQuery{Open: true})
	if err != nil || len(open.Ceremonies) != 1 {
		p.T.Fatal(open, err)
	}
	p.Nodectl(nil, "ceremony", "deny", open.Ceremonies[0].ID)
}

func TestPlanCommands(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	p := startPlanCluster(t)
	apply := p.applyCommand("app", "")
	p.start(append(apply, "--dry-run")...)(0, "app/main")
	p.start("ceremony", "list", "--all", "-o", "json")(0, `"plans": []`)
	p.start("ceremony", "show", "abcd")(1, "there is no ceremony or plan")
	p.start("ceremony", "show", p.Path("app.yaml"))(2, "invalid plan file")

	author := p.start(apply...)
	id := p.awaitPlan()
	p.start("ceremony", "list")(0, id)
	p.start("--key", p.Path("audrey.pem"), "ceremony", "show", id[:8])(0, "app/main")
	p.start("approve", id)(2, "not done without --yes")
	p.start("approve", id[:16], "--yes")(2, "requires the full ID")
	p.start("--key", p.Path("bob.pem"), "approve", id, "--yes")(2, "you are the author")
	p.denyOpenCeremony()
	author(1, "denied")
	p.start(apply...)(1, "nodectl ceremony deny "+id[:16])
	p.start("--key", p.Path("bob.pem"), "ceremony", "deny", id[:16], "--reason", "not today")(0, "add client app")
	p.start("approve", id, "--yes")(1, "cancelled by bob: not today")

	author = p.start(append(apply, "--plan-out", p.Path("app.plan"))...)
	id = p.awaitPlan()
	p.Nodes[0].Stop()
	p.Nodes[0].Start()
	p.AwaitReady()
	if again := p.awaitPlan(); again != id {
		t.Fatalf("after its restart the node has plan %s, want %s", again, id)
	}
	p.start("approve", p.Path("app.plan"), "--yes", "-o", "json")(0, `"state": "done"`)
	author(0, "is done")
	p.start("approve", id)(0, "done")
	p.Nodectl(nil, "--key", p.Path("app.pem"), "key", "sign", "app/main", "--in", p.Path("app.yaml"), "-o", "json")
}

func TestOneCommandApprovesPlansAndCeremonies(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	p := startPlanCluster(t)
	author := p.start(p.applyCommand("app", "", "--plan-out", p.Path("app.plan"))...)
	id, input := p.awaitPlan(), p.Path("app.yaml")
	p.start("approve", "abcdef01")(1, "there is no ceremony or plan")
	p.start("approve", input)(2, "invalid plan file")
	p.start("approve", id[:8])(2, "add client app")
	p.start("approve", id[:32], "--yes")(2, "requires the full ID")
	p.start("approve", id, "--yes", "--file", input)(2, "--file can only be used")
	p.start("approve", id, "--yes", "--out", p.Path("sig"))(2, "--out can only be used")
	p.start("approve", p.Path("app.plan"), "--yes", "--file", input)(2, "--file can only be used")
	if code, _, said := p.Try(nil, "approve", p.Path("app.plan"), "--yes"); code != 0 || strings.Contains(said, "not yet approved") {
		t.Fatalf("exit %d: %s", code, said)
	}
	author(0, "is done")

	id = strings.TrimSpace(p.Nodectl(nil, "--key", p.Path("bob.pem"), "operator", "policy", "--stale-for", "2h", "--no-wait"))
	p.start("approve", strings.ToUpper(id[:8]))(2, "stale for 2 hours")
	p.start("approve", id[:8], "--yes")(2, "requires the full ID")
	p.start("approve", id, "--yes")(0, "approved: 2 of 2")
}

func TestApproveListsWhatWaitsForTheCaller(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	p := startPlanCluster(t)
	bob, audrey := "--key="+p.Path("bob.pem"), "--key="+p.Path("audrey.pem")
	author := p.start(p.applyCommand("app", "")...)
	plan := p.awaitPlan()
	ceremony := strings.TrimSpace(p.Nodectl(nil, bob, "operator", "policy", "--stale-for", "2h", "--no-wait"))

	if list := p.Nodectl(nil, "approve"); !strings.Contains(list, plan+"  plan") || !strings.Contains(list, ceremony) {
		t.Errorf("alice has to approve:\n%s", list)
	}
	for _, key := range []string{bob, audrey} {
		if list := p.Nodectl(nil, key, "approve"); strings.Contains(list, plan) || strings.Contains(list, ceremony) {
			t.Errorf("%s has to approve:\n%s", key, list)
		}
	}
	p.start(audrey, "ceremony", "list")(0, plan)
	p.start("approve", "--yes")(2, "--yes requires the ID")
	p.start("ceremony", "show", plan, "--save", p.Path("saved"))(2, "--save can only be used")

	// Each line of a watch has the fields of a ceremony.
	_, watched, _ := p.Try(nil, "--timeout", "5s", "ceremony", "watch", "-o", "json")
	kinds := map[string]string{}
	for line := range strings.Lines(watched) {
		var c api.Ceremony
		if err := json.Unmarshal([]byte(line), &c); err != nil || kinds[c.ID] != "" || c.AskedBy.Name != "bob" {
			t.Errorf("%v: %s", err, line)
		}
		kinds[c.ID] = c.Kind
	}
	if kinds[plan] != "plan" || kinds[ceremony] == "" {
		t.Errorf("the watch printed:\n%s", watched)
	}

	p.start("ceremony", "deny", plan[:8], "--reason", "not today")(0, "cancelled plan")
	author(1, "not today")
	p.start("ceremony", "list", "-o", "json")(0, `"plans": []`)
	p.start("ceremony", "list", "--all")(0, "cancelled")
}

func TestConsolePlans(t *testing.T) {
	testtier.Programs(t, "chromium", "ip")
	t.Parallel()
	if !proctest.InOwnNetwork(t) {
		return
	}
	p := startPlanCluster(t)
	b := proctest.StartBrowser(t)
	cancelsAPlan(p, b)
	followsAPlan(p, b)
	b.Click("nav a", "Plans")
	b.AwaitText("#plan-list", "cancelled")
	b.AwaitText("#plan-list", "You approved it")
	b.Await(`!document.querySelector("#plan-list :is(img, b)")`)
	b.CheckScreen("plans")
	if len(b.PageErrors) > 0 {
		t.Errorf("the browser complains:\n%s", strings.Join(b.PageErrors, "\n"))
	}
}

// cancelsAPlan shows a plan to an auditor, who gets no buttons, and then to alice.
func cancelsAPlan(p planCluster, b *proctest.Browser) {
	author := p.start(p.applyCommand("web", "", "--reason", markup)...)
	opensAs(p.Cluster, b, "audrey", "auditor")
	id := p.awaitPlan()
	b.Click("nav a", "Plans")
	b.Click("#plan-list button", id[:8])
	b.AwaitText("#plan .lines", markup)
	b.Await(`document.querySelectorAll("#plan button").length === 1`)

	opensAs(p.Cluster, b, "alice", "operator")
	b.AwaitText("#plans-waiting", "1")
	showsAPlanOnce(p, b, id)
	b.Click("#plan-attention button", "Review")
	b.AwaitText("#plan .steps", "web/main")
	b.CheckScreen("plan-review")
	b.Click("#plan button", "Cancel plan")
	b.Write("wrong prefix")
	b.CheckScreen("plan-cancel")
	b.Press("Enter")
	b.AwaitText("#plan-state", "cancelled by you: wrong prefix")
	author(1, "cancelled by alice: wrong prefix")
	b.Press("Escape")
}

// followsAPlan approves a plan while its author is away. The console signs later, when the review is closed.
func followsAPlan(p planCluster, b *proctest.Browser) {
	const rule = "rules: {billing/main: {approvals: 1, approvers: [alice]}}"
	apply := p.applyCommand("billing", rule, "--reason", "ticket 812")
	author := p.start(apply...)
	id := p.awaitPlan()
	p.denyOpenCeremony()
	author(1, "denied")
	b.Click("nav a", "Plans")
	b.Click("#plan-list button", id[:8])
	b.Click("#plan button", "Approve")
	b.AwaitText("#plan-state", "This console is signing the plan's steps")
	b.CheckScreen("plan-followed")
	b.Click("#plan button", "Stop signing")
	b.Click("#plan button", "Resume")
	b.AwaitText("#plan-state", "This console is signing the plan's steps")
	b.Press("Escape")
	p.start(apply...)(1, "--retries 1")
	p.start(append(apply, "--retries", "1")...)(0, "resuming plan")
	b.Click("#plan-list button", id[:8])
	b.AwaitText("#plan-state .good", "done")
	b.CheckScreen("plan-done")
	b.Press("Escape")
}

// The console has no escrow key, so it cannot check that a plan encrypts the approver's share to the right one.
func TestConsoleLeavesAnEscrowToTheCommandLine(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	p := withDualControl(proctest.StartCluster(t, 2))
	author := p.start("--key", p.Path("bob.pem"), "cluster", "change", "--yes", "--dir", t.TempDir(),
		"--rekey", p.Path("alice.person"), p.Path("bob.person"))
	id := p.awaitPlan()

	c := p.StartConsole()
	c.Token = c.Post("enter", nil).Token
	if refusal := c.Post("plan/approve", proctest.Object{"id": id}); !strings.Contains(refusal.Message, "escrow key") {
		t.Errorf("the console responds with %+v", refusal)
	}
	c.Post("plan/cancel", proctest.Object{"id": id, "reason": "wrong key"})
	author(1, "cancelled by alice")
}
