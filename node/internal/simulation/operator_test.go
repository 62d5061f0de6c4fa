package simulation_test

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator"
)

// workstations are the machines on which people run package operator.
type workstations struct {
	folder   string             // has each person's cluster file, and the backups of procedures
	serial   int                // makes names and reasons unique
	openers  map[string]*person // who has signed a ceremony on opening it, by its ID
	imported map[string]bool    // the backups in the folder that are among those that people keep

	founders     []*person    // who are setting the cluster up, and so have no file of it yet
	unfinished   *command     // whose plan was left alone or cancelled
	stoppedPlan  *stoppedPlan // the last plan, or nil
	awaitsDrills bool         // a plan has dealt shares to a holder without a scratch device

	journalLost bool // the author of some command has lost the journal
}

// hasLostJournal reports whether any command's author has lost the journal. Such an author cannot
// distinguish a spare from a member that already held a share.
func (w *workstations) hasLostJournal() bool { return w.journalLost }

func newWorkstations(t *testing.T) workstations {
	return workstations{
		folder: t.TempDir(), openers: map[string]*person{}, imported: map[string]bool{},
	}
}

func (w *world) unique(format string) string {
	w.serial++
	return fmt.Sprintf(format, w.serial)
}

// A program is what one process does with its Operator.
type program func(context.Context, *operator.Operator) error

// A process runs a program. Only its files outlast it.
type process struct {
	caller
	// It is killed at this event, or just after this write to the network; 0 is never. Most requests have an event
	// before and after them.
	lastEvent, lastWrite int64
}

var errKilled = errors.New("the process was killed")

// doomed returns a process that may be killed within about this many requests.
func (w *world) doomed(c caller, requests int64) process {
	if w.oneIn(2) {
		return process{caller: c, lastEvent: 1 + w.rand.Int64N(2*requests)}
	}
	return process{caller: c, lastWrite: 1 + w.rand.Int64N(4*requests)}
}

// watchedConn reports each write, and sends nothing once its process is dead.
type watchedConn struct {
	net.Conn
	alive   context.Context
	written func()
}

func (c watchedConn) Write(p []byte) (int, error) {
	if c.alive.Err() != nil {
		return 0, net.ErrClosed
	}
	defer c.written()
	return c.Conn.Write(p)
}

// ownClusterFile reads a person's cluster file. Whoever has none with a present member gets a copy, but a
// founder's may be nil, or of the former cluster.
func (w *world) ownClusterFile(p *person) (*client.ClusterFile, string) {
	path := filepath.Join(w.folder, p.Name, "cluster.json")
	file, err := client.ReadClusterFile(path)
	allEnds.require(err == nil || errors.Is(err, fs.ErrNotExist), "the cluster file of %s: %v", p.Name, err)
	if slices.Contains(w.founders, p) {
		return file, path
	}
	if err != nil || !slices.ContainsFunc(file.Cluster.Members, w.isMember) {
		need(len(w.running()) > 0)
		allEnds.eventually(func() string { // a repair must not end early because all nodes have just started
			if !w.faulty && w.newestView().Count(fsm.TableMembers) == 0 {
				return "no node has read its log"
			}
			return ""
		})
		byIndex := func(a, b *member) int { return cmp.Compare(a.View().Index(), b.View().Index()) }
		members, operators := slices.MaxFunc(w.running(), byIndex).Pins()
		need(len(members.Members) > 0)
		file = &client.ClusterFile{Format: client.ClusterFormat, Cluster: members, Operators: &operators}
		must(errors.Join(os.RemoveAll(filepath.Dir(path)), os.Mkdir(filepath.Dir(path), 0o700), file.Write(path)))
	}
	return file, path
}

func (w *world) isMember(e api.Endpoint) bool { return slices.Contains(w.memberNames(), e.Name) }

// operatorOf returns the Operator of a new process, which is dead once ctx has ended. People agree to all questions.
func (w *world) operatorOf(ctx context.Context, p process, kill func()) *operator.Operator {
	killAt := func(last int64) func() {
		var count atomic.Int64
		return func() {
			if count.Add(1) == last {
				kill()
			}
		}
	}
	notified, written := killAt(p.lastEvent), killAt(p.lastWrite)
	file, path := w.ownClusterFile(p.person)
	var config client.Config
	if file != nil {
		config = file.Config(p.Key)
	} else {
		config = client.Config{Key: p.Key, Addresses: []string{p.at.Addr()}, Members: []string{p.at.Fingerprint().String()}}
	}
	if at := slices.Index(config.Addresses, p.at.Addr()); at > 0 {
		config.Addresses = slices.Concat(config.Addresses[at:], config.Addresses[:at])
	}
	host := w.cluster.Network.Host("127.0.1.1")
	config.Dial = func(dialing context.Context, address string) (net.Conn, error) {
		conn, err := host.Dial(dialing, address)
		if err != nil {
			return nil, err
		}
		return watchedConn{conn, ctx, written}, nil
	}
	remote, err := client.New(config)
	must(err)
	return operator.New(operator.Config{
		Client: remote, Signer: p.Key, Cluster: file, Path: path,
		ClockSkew: operator.DefaultClockSkew + time.Duration(w.ahead.Load()),
		Confirm:   func(context.Context, operator.Question) error { return nil },
		Notify:    func(operator.Event) { notified() },
	})
}

// execute runs a program in a new process. People accept the removals that they know of.
func (w *world) execute(p process, run program) (err error) {
	ctx, kill := context.WithCancel(w.ctx())
	defer kill()
	file, _ := w.ownClusterFile(p.person)
	op := w.operatorOf(ctx, p, kill)
	defer op.Close()
	w.settled = false
	if len(those(file.Cluster.Members, w.isMember)) < len(file.Cluster.Members) {
		_, err = op.RefreshMembers(ctx)
	}
	if err == nil {
		err = run(ctx, op)
	}
	if ctx.Err() != nil {
		w.say("  the process of %s is killed", p.Name)
		time.Sleep(time.Second) // its last request may be on its way
		return errKilled
	}
	return err
}

// interrupted runs a program, may kill it, and then runs it again.
func (w *world) interrupted(c caller, requests int64, run program) error {
	if err := w.execute(w.doomed(c, 2*requests), run); err != errKilled {
		return err
	}
	return w.execute(process{caller: c}, run)
}

// requireNoFalseAlarm checks that an error comes from a node or the network. No node lies here, so package operator
// has nothing to object to, unless a node that was away shows it an old state.
func (w *world) requireNoFalseAlarm(c caller, err error) {
	if err == nil || errors.As(err, new(*api.Error)) || errors.As(err, new(*client.UnreachableError)) ||
		errors.As(err, new(*client.OutcomeUnknownError)) || w.voidedByReshare(err) {
		return
	}
	rights.require(w.outage && oldState.MatchString(err.Error()), "package operator stops %v: %v", c, err)
}

var oldState = regexp.MustCompile("under operator set|ceremony's operator list|backup predates the operator set|" +
	"older list of members|older member list|no longer a member")

// reviewAndApprove approves through package operator. Unless that is done, it reports whether it may be.
func (w *world) reviewAndApprove(c caller, request [16]byte, id string) (done, mayBeDone bool) {
	ended := false
	err := w.interrupted(c, 8, func(ctx context.Context, op *operator.Operator) error {
		review, err := op.Review(ctx, id)
		if err != nil {
			return err
		}
		if ended = review.Ceremony.EndedAt != nil; !ended {
			mayBeDone = true
			_, err = op.Approve(client.WithRequestID(ctx, request), review)
		}
		return err
	})
	w.requireNoFalseAlarm(c, err)
	return err == nil && !ended, mayBeDone
}

// open is ask for a request that opens a ceremony. Half of the time it goes through package operator, which also
// signs. If that is refused, ask repeats the request and judges the answer.
func (w *world) open(c caller, route string, request any, opened *api.Ceremony, expected ...api.Code) *api.Error {
	if q, ok := request.(api.ReshareRequest); ok && q.Holders == nil {
		q.Holders = w.holdersIfRequired()
		request = q
	}
	// An operator who must approve their own removal signs first. As the last one, they could not ask for the outcome.
	govern, _ := request.(api.GovernRequest)
	ownRemoval := govern.Remove != nil && len(w.cluster.Operators) == neededOperators
	if q, _ := request.(api.ReshareRequest); route == api.DKEKRekey || q.Retire != "" || ownRemoval || w.oneIn(2) {
		return w.ask(c, route, request, opened, expected...)
	}
	// A drill runs at the node that responds, so a repeated command resumes it only at the same node. That node would
	// change if the killed process added c.at to the cluster file.
	if route == api.DKEKDrill && !w.clusterFileLists(c) {
		w.execute(process{caller: c}, refreshMembers)
	}
	reason := w.unique("request %d")
	err := w.interrupted(c, 6, func(ctx context.Context, op *operator.Operator) (err error) {
		*opened, err = openWith(ctx, op, request, reason)
		return err
	})
	w.requireNoFalseAlarm(c, err)
	if err == nil {
		if len(opened.Approvals) > 0 {
			w.openers[opened.ID] = c.person
		}
	} else {
		*opened = api.Ceremony{}
	}
	for row := range w.newestView().OpenCeremonies() {
		if o, _ := fsm.ParseCeremonyRequest(row.Open); strings.HasSuffix(o.Reason, reason) && row.ID.String() != opened.ID {
			resumable.require(w.outage, "%v has left a %v behind: %v", c, o.Kind, err)
		}
	}
	if err == nil {
		return nil
	}
	if w.outage { // the ceremony may be open
		expected = append(expected, api.CodeWrongState)
	}
	return w.ask(c, route, request, opened, expected...)
}

// clusterFileLists reports whether the caller's cluster file has the address of the caller's node.
func (w *world) clusterFileLists(c caller) bool {
	file, _ := w.ownClusterFile(c.person)
	return slices.Contains(file.Config(c.Key).Addresses, c.at.Addr())
}

func openWith(ctx context.Context, op *operator.Operator, request any, reason string) (api.Ceremony, error) {
	switch q := request.(type) {
	case api.ReplaceRequest:
		q.Reason += reason
		return op.ReplaceDevice(ctx, q)
	case api.ReshareRequest:
		q.Reason = reason
		return op.Reshare(ctx, q)
	case api.DrillRequest:
		q.Reason = reason
		return op.Drill(ctx, q)
	case api.GovernRequest:
		q.Reason = reason
		return op.Govern(ctx, q)
	case api.KeyRuleRequest:
		q.Reason = reason
		return op.SetKeyRule(ctx, q)
	}
	panic(fmt.Sprintf("no method opens a %T", request))
}

// besidesOpener returns one approver fewer if the one who opened a ceremony has signed it.
func (w *world) besidesOpener(id string, by []*person) []*person {
	if w.openers[id] == nil {
		return by
	}
	return those(by, func(p *person) bool { return p != w.openers[id] })[:len(by)-1]
}
