package ceremony_test

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/dev/model"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// trace records what a cluster's nodes commit, write and erase. The model of ceremonies
// must be able to make the same steps. An event without a step in the model is a
// difference between the two.
type trace struct {
	c       *nodetest.Cluster
	members []*nodetest.Member // a copy: the cluster's list changes
	ids     []dkek.NodeID      // the IDs of members
	before  uint64             // there is no record of file changes up to this log entry

	mu      sync.Mutex
	changes [][]change // the changes of each member's files, in order
	newest  uint64     // of the last change: a node that has just started has applied nothing
}

// change is a change of one file of a node.
type change struct {
	name   string
	before []byte
	own    uint64 // last entry of the log that the node had applied
	newest uint64 // the last entry that any node had: effects of later entries come after it
}

// traced records a cluster's nodes from now on; no node may join after that. It does
// nothing if the nodes use the logs of hosts, or under the race detector.
//
// With "defer traced(t, c).follow()", a test fails if the cluster takes a step that the model does not allow.
func traced(t *testing.T, c *nodetest.Cluster) *trace {
	t.Helper()
	if clustertest.Hosted() || clustertest.UnderRace {
		return nil
	}
	tr := &trace{c: c, members: slices.Clone(c.Members), before: appliedAt(c.Leader().Node), changes: make([][]change, len(c.Members))}
	for i, m := range tr.members {
		tr.ids = append(tr.ids, m.ID())
		watchFiles(m.Config.Memory, func(name string, before []byte) {
			if name != "lock" && name != "reported" && !strings.HasPrefix(name, "shares/") {
				return
			}
			tr.mu.Lock()
			defer tr.mu.Unlock()
			at := change{name: name, before: bytes.Clone(before), newest: tr.newest}
			for j, other := range tr.members {
				if other.Node != nil {
					at.newest = max(at.newest, appliedAt(other.Node))
					if i == j {
						at.own = appliedAt(other.Node)
					}
				}
			}
			tr.newest = at.newest
			switch {
			case name == "lock": // the node starts: entries that others have applied were there before
				at.own = at.newest
			case name == "reported" || before == nil: // the ceremony may have ended just before
				at.own = 0
			}
			tr.changes[i] = append(tr.changes[i], at)
		})
	}
	return tr
}

// event is a line of the trace: a step that the model must have.
type event struct {
	model.Action
	own, newest uint64
}

// follow checks that the model can make the same steps as the cluster.
func (tr *trace) follow() {
	if tr == nil || tr.c.T.Failed() {
		return
	}
	t := tr.c.T
	t.Helper()
	tr.mu.Lock()
	defer tr.mu.Unlock()
	leader := tr.c.Leader()
	log := &logReader{t: t, machine: fsm.New(), nodes: map[dkek.NodeID]model.Node{}, sharings: map[string]uint8{},
		ceremonies: map[fsm.CeremonyID]model.Action{}}
	ids := slices.Clone(tr.ids)
	slices.SortFunc(ids, func(a, b dkek.NodeID) int { return bytes.Compare(a[:], b[:]) }) // a plan has its holders in this order
	for i, id := range ids {
		log.nodes[id] = model.Node(i)
	}
	var commands []event
	if err := commandsInLog(leader.Config.Memory, appliedAt(leader.Node), func(index uint64, command []byte) {
		if a, ok := log.read(index, command); ok {
			commands = append(commands, event{a, index, index})
		}
	}); err != nil {
		t.Fatal(err)
	}
	files := make([][]event, len(tr.members))
	for i, m := range tr.members {
		files[i] = log.fileEvents(log.nodes[tr.ids[i]], tr.changes[i], func(name string) []byte { return clustertest.ReadFile(m.Config.Memory, name) })
	}
	f := follower{model: &model.Ceremonies{
		Nodes: len(tr.members), Sharings: model.MaxSharings, FromFiles: true, Drills: true, Provisions: true, Restarts: true, Removals: len(tr.members),
		Rotations: true,
	}, unseen: tr.before, files: files}
	if line, ok := f.follow(commands); !ok {
		t.Errorf("the model has no such step:\n%s", line)
	}
}

// logReader translates commands into steps of the model.
type logReader struct {
	t          testing.TB
	machine    *fsm.Machine
	nodes      map[dkek.NodeID]model.Node
	sharings   map[string]uint8 // by file name
	ceremonies map[fsm.CeremonyID]model.Action
}

// read applies a command. ok is false if the model has nothing for it.
func (l *logReader) read(index uint64, encoded []byte) (a model.Action, ok bool) {
	command, err := fsm.Decode(encoded)
	if err != nil {
		l.t.Fatal(err)
	}
	before := l.machine.State()
	if result := l.machine.Apply(index, encoded); result.Fatal != nil || result.Err != nil {
		return a, false
	}
	of := func(id fsm.CeremonyID, kind model.ActionKind, by dkek.NodeID) (model.Action, bool) {
		opened, ok := l.ceremonies[id]
		return model.Action{Kind: kind, Ceremony: opened.Ceremony, Sharing: opened.Sharing, Node: l.nodes[by]}, ok
	}
	switch b := command.Body.(type) {
	case *fsm.CeremonyOpen:
		return l.opened(b)
	case *fsm.CeremonyApprove:
		was, _ := before.Ceremony(b.Ceremony)
		if now, _ := l.machine.State().Ceremony(b.Ceremony); was.Approved != 0 || now.Approved == 0 {
			return a, false
		}
		a, ok = of(b.Ceremony, model.Approves, dkek.NodeID{})
		a.Node = 0
	case *fsm.CeremonyDeny:
		a, ok = of(b.Ceremony, model.Closes, dkek.NodeID{})
		a.Node, a.Outcome = 0, model.Denied
	case *fsm.DealingRecord:
		var s fsm.DealingStatement
		l.peek(b.Signed, &s)
		return of(s.Ceremony, model.RecordsDealing, s.Dealing.Dealer)
	case *fsm.Release:
		kind := model.ReleasesShares
		if b.Purpose == fsm.ReleaseDeal {
			kind = model.ReleasesDealing
		}
		a, ok = of(b.Ceremony, kind, b.Recipient)
		return a, ok && !hasReported(before, b.Ceremony, b.Recipient)
	case *fsm.ShareAck:
		var s fsm.AckStatement
		l.peek(b.Signed, &s)
		return of(s.Ceremony, model.Acknowledges, s.Holder)
	case *fsm.DeviceProof:
		var s fsm.ReportStatement
		l.peek(b.Signed, &s)
		a, ok = of(s.Ceremony, model.Reports, s.Node)
		return a, ok && !hasReported(before, s.Ceremony, s.Node)
	case *fsm.CeremonyClose:
		var s fsm.CloseStatement
		l.peek(b.Signed, &s)
		a, ok = of(s.Ceremony, model.Closes, s.Node)
		a.Outcome = map[fsm.Outcome]model.Outcome{
			fsm.OutcomeSuccess: model.Success, fsm.OutcomeUnproven: model.Unproven, fsm.OutcomeLost: model.LostKey, fsm.OutcomeFailed: model.Denied,
			fsm.OutcomeExpired: model.Expired,
		}[s.Outcome]
		if a.Outcome != model.LostKey {
			a.Node = 0
		}
	case *fsm.MemberRemove:
		return model.Action{Kind: model.Removes, Node: l.nodes[b.Node]}, true
	case *fsm.MemberRotateKey:
		return model.Action{Kind: model.RotatesKey, Node: l.nodes[command.Actor.Node]}, true
	}
	return a, ok
}

// hasReported reports whether a node has reported in a ceremony. In the drill of a staged
// sharing a node continues with the next quorum; the model treats all its reports as one.
func hasReported(view *fsm.View, id fsm.CeremonyID, by dkek.NodeID) bool {
	row, _ := view.Ceremony(id)
	return slices.ContainsFunc(row.Reports, func(r fsm.Signed) bool {
		var s fsm.ReportStatement
		return r.DecodeUnverified(&s) == nil && s.Node == by
	})
}

func (l *logReader) peek(signed fsm.Signed, statement any) {
	if err := signed.DecodeUnverified(statement); err != nil {
		l.t.Fatal(err)
	}
}

// opened remembers a ceremony that the model has.
func (l *logReader) opened(b *fsm.CeremonyOpen) (a model.Action, ok bool) {
	o, err := fsm.ParseCeremonyRequest(b.Open)
	if err != nil {
		l.t.Fatal(err)
	}
	row, _ := l.machine.State().Ceremony(o.Ceremony)
	a = model.Action{Kind: model.Opens, Node: l.nodes[o.Opener.Node], FromFiles: len(o.Files) > 0, Cites: o.Cites != nil}
	for _, id := range row.Recipients {
		a.Holders |= model.NodesOf(l.nodes[id])
	}
	switch o.Kind {
	case fsm.CeremonyCreate, fsm.CeremonyReshare:
		a.Ceremony, a.Sharing = model.Create, uint8(len(l.sharings))
		if o.Kind == fsm.CeremonyReshare {
			a.Ceremony = model.Reshare
		}
		l.sharings[fmt.Sprintf("%d-%d", o.Plan.Epoch, o.Plan.Attempt)] = a.Sharing
	case fsm.CeremonyDrill, fsm.CeremonyProvision:
		a.Ceremony, a.Sharing = model.Drill, l.sharings[fmt.Sprintf("%d-%d", o.Source.Epoch, o.Source.Attempt)]
		if o.Kind == fsm.CeremonyProvision {
			a.Ceremony = model.Provision
		}
		if o.Successor != nil {
			for _, holder := range o.Successor.Holders {
				a.Successor |= model.NodesOf(l.nodes[holder.Node])
			}
		}
	default:
		return a, false
	}
	l.ceremonies[o.Ceremony] = a
	return a, true
}

// fileEvents translates changes of a node's files into steps; content returns the final
// content of a file.
func (l *logReader) fileEvents(n model.Node, changes []change, content func(string) []byte) (events []event) {
	for i, c := range changes {
		after := content(c.name)
		if j := slices.IndexFunc(changes[i+1:], func(next change) bool { return next.name == c.name }); j >= 0 {
			after = changes[i+1+j].before
		}
		add := func(kind model.ActionKind, sharing uint8) {
			events = append(events, event{model.Action{Kind: kind, Node: n, Sharing: sharing}, c.own, c.newest})
		}
		share, isShare := strings.CutPrefix(c.name, "shares/")
		switch {
		case c.name == "lock":
			add(model.Restarts, 0)
		case isShare && c.before == nil && after != nil:
			add(model.WritesShare, l.sharings[share])
		case isShare && c.before != nil && after == nil:
			add(model.ErasesShare, l.sharings[share])
		case c.name == "reported":
			for line := range strings.Lines(string(after)) {
				if sharing, ok := l.sharings[strings.TrimSpace(line)]; ok && !strings.Contains("\n"+string(c.before), "\n"+line) {
					add(model.SavesReport, sharing)
				}
			}
		}
	}
	return events
}

// follower lets the model follow a trace. The changes of one node's files have an order,
// but relative to the log there are only limits. So the follower keeps every state that
// the model can be in.
type follower struct {
	model  *model.Ceremonies
	files  [][]event
	unseen uint64 // entries up to which files had no watcher
}

// place is a state of the model, with the number of changes of each node's files that led to it.
type place struct {
	model.State
	done [model.MaxNodes]uint16
}

// follow returns the line that the model cannot follow.
func (f *follower) follow(commands []event) (string, bool) {
	places := map[place]bool{{State: f.model.Start()}: true}
	var told []string
	for _, c := range append(commands, event{newest: ^uint64(0)}) {
		last := c.newest == ^uint64(0)
		places = f.spread(places, c.newest-1)
		next := map[place]bool{}
		for p := range places {
			if f.late(p, c.newest) {
				continue
			}
			if last {
				return "", true
			}
			for _, step := range f.model.Next(p.State) {
				if step.Action == c.Action {
					next[place{step.After, p.done}] = true
				}
			}
		}
		if told = append(told, fmt.Sprintf("%d: %v", c.newest, c.Action)); len(next) == 0 {
			return f.explain(told, places, last), false
		}
		places = next
	}
	return "", true
}

// late reports whether a change of a file should have come before an entry of the
// log, but has not.
func (f *follower) late(p place, index uint64) bool {
	for n, events := range f.files {
		if at := int(p.done[n]); at < len(events) && events[at].newest < index {
			return true
		}
	}
	return false
}

// spread adds the steps that need no command: changes of files that can come before the
// next entry of the log, and steps that leave no trace.
func (f *follower) spread(places map[place]bool, index uint64) map[place]bool {
	var open []place
	for p := range places {
		open = append(open, p)
	}
	for len(open) > 0 {
		p := open[len(open)-1]
		open = open[:len(open)-1]
		add := func(next place) {
			if !places[next] {
				places[next] = true
				open = append(open, next)
			}
		}
		steps := f.model.Next(p.State)
		for _, step := range steps {
			if !step.Action.Observable() || index <= f.unseen && ofFiles(step.Action) {
				add(place{step.After, p.done})
			}
		}
		for n, events := range f.files {
			at := int(p.done[n])
			if at == len(events) || events[at].own > index {
				continue
			}
			next := p
			next.done[n]++
			known := false
			for _, step := range steps {
				if a := step.Action; a.Kind == events[at].Kind && a.Node == events[at].Node && a.Sharing == events[at].Sharing {
					next.State, known = step.After, true
					add(next)
				}
			}
			if !known && events[at].Kind == model.Restarts { // the node had nothing in its memory
				add(next)
			}
		}
	}
	return places
}

func ofFiles(a model.Action) bool {
	switch a.Kind {
	case model.WritesShare, model.WritesProof, model.SavesReport, model.ErasesShare:
		return true
	}
	return false
}

func (f *follower) explain(told []string, places map[place]bool, last bool) string {
	text := strings.Join(told[max(0, len(told)-12):], "\n")
	if last {
		text = strings.Join(told[max(0, len(told)-12):len(told)-1], "\n") + "\n(changes to files that come after the last command)"
	}
	shown := 0
	for p := range places {
		if shown++; shown > 3 {
			break
		}
		text += fmt.Sprintf("\nafter %v changes to files of", p.done)
		for n, events := range f.files {
			if at := int(p.done[n]); at < len(events) {
				text += fmt.Sprintf("; next (%d to %d) %v", events[at].own, events[at].newest, events[at].Action)
			}
		}
		text += "\npossible next steps:"
		for _, step := range f.model.Next(p.State) {
			if a := step.Action; a.Kind != model.Opens { // there are dozens of these
				text += "\n    " + a.String()
			}
		}
	}
	return text
}

// The model can follow provisions and the reshares after them, even if the node whose
// device is filled restarts during the ceremony.
func TestTraceOfProvisions(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.SkipUnderRace(t)
	for point, want := range clustertest.SampleCases(t, map[string]fsm.Outcome{
		"gathered":        fsm.OutcomeLost,
		"device ready":    fsm.OutcomeSuccess,
		"proof committed": fsm.OutcomeSuccess,
	}) {
		t.Run(point, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := nodetest.Start(t, 3)
				target := clustertest.BlankDevice(c, c.Follower())
				defer traced(t, c).follow()
				s := clustertest.HoldAt(target, point)
				id := clustertest.OpenProvision(t, c.Leader(), node.CeremonyOptions{Node: target.ID(), Successor: true})
				c.Approve(id, 1)
				s.Kill(c, target)
				if row := clustertest.AwaitEnd(c, id); row.Outcome != want {
					t.Fatalf("it ended as %s (%s), want %s", row.Outcome, row.Detail, want)
				}
				if want == fsm.OutcomeSuccess {
					c.Eventually("the successor is in force", func() bool {
						proven, _ := c.Leader().View().ProvenSharing()
						return proven.Plan.Epoch == 2
					})
					clustertest.AwaitOnlyShares(c, clustertest.AwaitProven(t, c, 2))
				}
			})
		})
	}
}

// watchFiles calls f before every change of a file, with the content before the change, or nil
// if there is no such file. A start appears as a change of "lock".
func watchFiles(m *node.Memory, f func(name string, before []byte)) {
	clustertest.FilesOf(m).OnChange(func(name string, before []byte) error {
		f(name, before)
		return nil
	})
}

// appliedAt returns the index of the last command in the node's state; 0 outside a cluster.
func appliedAt(n *node.Node) uint64 {
	if c, err := clustertest.LocalOf(n).Membership(); err == nil {
		return max(c.Log.AppliedIndex(), c.State.State().Index()) // the state shows a command before the log does
	}
	return 0
}

// commandsInLog calls f for each command in the log up to an index.
func commandsInLog(m *node.Memory, to uint64, f func(index uint64, command []byte)) error {
	first, err := clustertest.LogOf(m).Log.FirstIndex()
	if err != nil || first != 1 {
		return errors.Join(err, errors.New("the log does not begin at its first entry"))
	}
	for i := first; i <= to; i++ {
		var entry raft.Log
		if err := clustertest.LogOf(m).Log.GetLog(i, &entry); err != nil {
			return err
		}
		if entry.Type == raft.LogCommand {
			f(i, entry.Data)
		}
	}
	return nil
}
