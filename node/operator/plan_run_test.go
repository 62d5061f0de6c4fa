package operator_test

import (
	"context"
	"crypto/ed25519"
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// The operators of a planLab, of whom two must approve.
const (
	theAuthor = iota
	theApprover
	theLatecomer
)

// planLab is a cluster of three nodes, whose operators have their cluster files on disk.
type planLab struct {
	*nodetest.Cluster
	t       *testing.T
	ctx     context.Context
	folder  string
	configs []operator.Config

	author *founder // has the author's escrow key, if a plan needs one
}

func inPlanLab(t *testing.T, test func(*testing.T, *planLab)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		options := nodetest.Options{Operators: 3, Approvals: 2}
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
		defer cancel()
		l := &planLab{Cluster: nodetest.StartWith(t, 3, options), t: t, ctx: ctx, folder: t.TempDir()}
		for who := range l.Operators {
			config := l.OperatorConfig(who)
			config.Path = filepath.Join(t.TempDir(), "cluster.json")
			must(t, config.Cluster.Write(config.Path))
			l.configs = append(l.configs, config)
		}
		test(t, l)
	})
}

// as returns an Operator that knows only what is in that person's files.
func (l *planLab) as(who int) *operator.Operator {
	config := l.configs[who]
	var err error
	config.Cluster, err = client.ReadClusterFile(config.Path)
	must(l.t, err)
	return operator.New(config)
}

func (l *planLab) startDualControl() {
	policy, err := l.configs[theAuthor].Client.PolicyShow(l.ctx)
	must(l.t, err)
	policy.DualControl = new(true)
	c, err := l.as(theAuthor).Govern(l.ctx, api.GovernRequest{Policy: &policy})
	must(l.t, err)
	l.approveWithoutPlan(c)
}

func (l *planLab) approveWithoutPlan(c api.Ceremony) {
	op := l.as(theApprover)
	review, err := op.Review(l.ctx, c.ID)
	must(l.t, err)
	_, err = op.Approve(l.ctx, review)
	must(l.t, err)
}

func rawStep(kind, format string, args ...any) plandoc.Step {
	return plandoc.Step{Kind: kind, Terms: fmt.Appendf(nil, "{"+format+"}", args...)}
}

func (l *planLab) holders(threshold int) string {
	m := l.Members
	return fmt.Sprintf(`"holders":["%s","%s","%s"],"threshold":%d`, m[0].ID(), m[1].ID(), m[2].ID(), threshold)
}

func (l *planLab) reshare(threshold int) plandoc.Step {
	return rawStep("reshare", "%s", l.holders(threshold))
}

func addingClient(name string, round int) plandoc.Step {
	key, _, _ := ed25519.GenerateKey(nil)
	public, _ := x509.MarshalPKIXPublicKey(key)
	return rawStep("client", `"round":%d,"name":%q,"fingerprint":"%s","role":%q,"public":%q,
		"after":{"prefixes":["a/"],"verbs":["sign"]}`,
		round, name, fsm.FingerprintOf(public), api.User, base64.StdEncoding.EncodeToString(public))
}

// propose returns the file of a plan that the author has approved.
func (l *planLab) propose(members []plandoc.Member, steps ...plandoc.Step) []byte {
	l.t.Helper()
	op := l.as(theAuthor)
	p, err := op.DraftPlan(l.ctx, members, steps...)
	must(l.t, err)
	must(l.t, op.ApprovePlan(l.ctx, p))
	file, err := p.Encode()
	must(l.t, err)
	return file
}

func (l *planLab) approve(who int, file []byte) (*operator.Operator, *operator.Plan) {
	l.t.Helper()
	op := l.as(who)
	p, err := op.ReadPlan(l.ctx, file)
	must(l.t, err)
	must(l.t, op.ApprovePlan(l.ctx, p))
	return op, p
}

// follow approves a plan, and follows it in the background.
func (l *planLab) follow(who int, file []byte) <-chan error {
	op, p := l.approve(who, file)
	result := make(chan error, 1)
	options := operator.PlanOptions{Folder: l.folder}
	if who == theAuthor && l.author != nil {
		options.EscrowKeys = l.author.keys
	}
	go func() { result <- op.FollowPlan(l.ctx, p, options) }()
	return result
}

func (l *planLab) carryOut(file []byte) {
	l.t.Helper()
	author, approver := l.follow(theAuthor, file), l.follow(theApprover, file)
	must(l.t, errors.Join(<-author, <-approver))
}

// ceremonies returns those that name a plan, newest first.
func (l *planLab) ceremonies() (all []api.Ceremony) {
	remote := l.configs[theAuthor].Client
	list, err := remote.CeremonyList(l.ctx, api.CeremonyListQuery{Limit: api.MaxPage})
	must(l.t, err)
	for _, c := range list.Ceremonies {
		if strings.HasPrefix(c.Reason, "[plan ") {
			c, err = remote.CeremonyShow(l.ctx, api.CeremonyQuery{ID: c.ID})
			must(l.t, err)
			all = append(all, c)
		}
	}
	return all
}

func (l *planLab) awaitAuthor() {
	l.Eventually("the author waits", func() bool { c := l.ceremonies(); return c != nil && len(c[0].Approvals) == 1 })
}

func (l *planLab) refused(err error, want string) {
	l.t.Helper()
	if err == nil || !strings.Contains(err.Error(), want) {
		l.t.Errorf("want a refusal with %q, got: %v", want, err)
	}
}

func TestAPlanGoesOnAfterEachInterruption(t *testing.T) {
	testtier.Long(t)
	inPlanLab(t, func(t *testing.T, l *planLab) {
		l.startDualControl()
		file := l.propose(nil, addingClient("a", 1), addingClient("b", 1), l.reshare(3), rawStep("backup", ""))
		reviews, interruptions := 0, 0
		for ; ; interruptions++ {
			op, p := l.approve(theAuthor, file)
			ctx, interrupt := context.WithTimeout(l.ctx, 3*time.Second)
			left := interruptions
			err := op.FollowPlan(ctx, p, operator.PlanOptions{Folder: l.folder, Progress: func(int, string) {
				if left--; left < 0 {
					interrupt()
				}
			}})
			if interrupt(); err == nil {
				break
			} else if !errors.Is(err, ctx.Err()) {
				t.Fatal(err)
			}
			ctx, interrupt = context.WithTimeout(l.ctx, time.Second)
			err = approvePlan(ctx, l.as(theApprover), p.ID[:8], func(*operator.Plan) bool { reviews++; return true })
			if interrupt(); !errors.Is(err, context.DeadlineExceeded) {
				must(t, err)
			}
		}
		l.carryOut(file) // changes nothing
		backups, _ := os.ReadDir(l.folder)
		if n := len(l.ceremonies()); n != 3 || reviews != 1 || interruptions < 3 || len(backups) != 1 {
			t.Errorf("%d ceremonies, %d reviews, %d interruptions, backups %v", n, reviews, interruptions, backups)
		}
	})
}

func TestALatecomerFinishesAPlanWhileAMemberIsDown(t *testing.T) {
	testtier.Long(t)
	inPlanLab(t, func(t *testing.T, l *planLab) {
		l.startDualControl()
		steps := []plandoc.Step{l.reshare(2)}
		for i := range fsm.MaxOpenPermitsPerCaller + 1 {
			steps = append(steps, addingClient(fmt.Sprint("app", i), 1))
		}
		file := l.propose(nil, steps...)
		author := l.follow(theAuthor, file)
		l.awaitAuthor()
		l.approveWithoutPlan(l.ceremonies()[0])
		l.Eventually("several steps are open", func() bool { return len(l.ceremonies()) > 2 })
		l.Members[0].Crash()
		l.Leader()
		late, other := l.follow(theLatecomer, file), l.follow(theApprover, file) // only one is needed for each step
		must(t, errors.Join(<-late, <-other, <-author))
		if list, err := l.as(theAuthor).Client().ClientList(l.ctx); len(list.Clients) != len(steps)-1 {
			t.Errorf("%d clients: %v", len(list.Clients), err)
		}
	})
}

func TestACancelledPlanStaysCancelled(t *testing.T) {
	inPlanLab(t, func(t *testing.T, l *planLab) {
		file := l.propose(nil, l.reshare(2))
		author := l.follow(theAuthor, file)
		l.awaitAuthor()
		op, p := l.approve(theApprover, file)
		for _, m := range l.configs[theAuthor].Cluster.Cluster.Members {
			unsigned := api.PlanPostRequest{ID: p.ID, PlanProgress: api.PlanProgress{State: api.PlanCancelled}}
			unsigned.Signature = p.Reports[0].Signature
			_, err := l.configs[theLatecomer].Client.PlanPost(client.WithMember(l.ctx, m), unsigned)
			must(t, err)
		}
		if shown, err := op.ReviewPlan(l.ctx, p.ID); err != nil || shown.State != api.PlanRunning {
			t.Fatalf("after a cancellation with a wrong signature: %+v, %v", shown, err)
		}
		must(t, op.CancelPlan(l.ctx, p, "wrong day"))
		l.refused(<-author, "cancelled by "+l.Operators[theApprover].Name+": wrong day")
		if c := l.ceremonies()[0]; c.Outcome != string(fsm.OutcomeDenied) {
			t.Errorf("the ceremony is %s", c.State)
		}
		again, err := l.as(theAuthor).ReadPlan(l.ctx, file) // asks no board
		must(t, err)
		l.refused(again.Refusal, "wrong day")
		l.refused(l.as(theAuthor).FollowPlan(l.ctx, again, operator.PlanOptions{}), "wrong day")
	})
}

func TestAPlanMustFitThePins(t *testing.T) {
	inPlanLab(t, func(t *testing.T, l *planLab) {
		file, op := l.propose(nil, rawStep("backup", "")), l.as(theApprover)
		read := func(signer int, change func(*plandoc.Document)) *operator.Plan {
			var posted api.PostedPlan
			must(t, json.Unmarshal(file, &posted))
			doc, err := plandoc.Parse(posted.Document)
			must(t, err)
			change(doc)
			posted.Document, _ = json.Marshal(doc)
			posted.ID = api.PlanID(posted.Document)
			key := l.Operators[signer].Key
			posted.Reports[0].Signature, _ = fsm.SignMessage(key, plandoc.DomainApproval, []byte(posted.ID))
			content, _ := json.Marshal(posted)
			p, err := op.ReadPlan(l.ctx, content)
			must(t, err)
			p.Refusal, p.Approved = nil, true // no exported field counts
			return p
		}
		type doc = plandoc.Document
		shift := func(by time.Duration) func(*doc) {
			return func(d *doc) { d.Created, d.Deadline = d.Created.Add(by), d.Deadline.Add(by) }
		}
		stranger := api.Endpoint{Name: "x", ID: strings.Repeat("a", 32), Fingerprint: strings.Repeat("a", 64)}
		for want, change := range map[string]func(*doc){
			"not for the cluster":      func(d *doc) { d.Cluster = stranger.ID },
			"restored":                 func(d *doc) { d.Incarnation++ },
			"different operators":      func(d *doc) { d.Operators.Approvals-- },
			"expired":                  shift(-25 * time.Hour),
			"future":                   shift(2 * time.Hour),
			"is not in the plan":       func(d *doc) { d.Members = d.Members[1:] },
			"not in your cluster file": func(d *doc) { d.Members = append(d.Members, plandoc.Member{Endpoint: stranger}) },
			"is named x":               func(d *doc) { d.Members[0].Name = "x" },
		} {
			l.refused(op.ApprovePlan(l.ctx, read(theAuthor, change)), want)
		}
		l.refused(op.ApprovePlan(l.ctx, read(theLatecomer, shift(0))), "not signed by its author")
		l.refused(op.FollowPlan(l.ctx, read(theAuthor, shift(0)), operator.PlanOptions{}), "not approved")
		shown := fmt.Sprint(read(theAuthor, func(d *doc) {
			d.Cluster, d.Members = "", append(d.Members, plandoc.Member{Endpoint: stranger, Joins: true})
		}).Lines)
		if !strings.Contains(shown, "existing cluster") || !strings.Contains(shown, stranger.Fingerprint) {
			t.Errorf("the review is %s", shown)
		}
	})
}

func TestCopiesOfAPlanAreIndependent(t *testing.T) {
	inPlanLab(t, func(t *testing.T, l *planLab) {
		op, p := l.approve(1, l.propose(nil, l.reshare(2)))
		copied := *p
		must(t, op.CancelPlan(t.Context(), p, ""))
		ended, cancel := context.WithCancel(t.Context())
		cancel()
		if err := l.as(0).ApprovePlan(ended, &copied); err == nil || copied.State == api.PlanCancelled {
			t.Errorf("the copy is %s: %v", copied.State, err)
		}
	})
}

func TestZeroValuesDoNotPanic(t *testing.T) {
	new(operator.Operator).Close()
	_, err := new(operator.Plan).Encode()
	must(t, err)
}
