package survey

import (
	"context"
	"errors"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/exchange"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// Method is the peer RPC that requests a member's settings and its records of the progress of plans.
const Method = "node.protections"

// settings is the wire format of [api.NodeSettings].
type settings struct {
	RequiredSink       bool  `cbor:"1,keyasint"`
	TransitPort        bool  `cbor:"2,keyasint"`
	Scratch            bool  `cbor:"3,keyasint"`
	BackupEverySeconds int64 `cbor:"4,keyasint"`
}

// report is the response to [Method].
type report struct {
	Settings settings       `cbor:"1,keyasint"`
	Plans    []planProgress `cbor:"2,keyasint,omitempty"`
}

// Peers exchanges information that is not in the replicated log with the other members: their settings, and the
// progress of the operators' plans.
type Peers struct {
	node        *local.Node
	ownSettings api.NodeSettings
	// plans stores the progress of plans in a file, and implements both sides of [Method]. Its type arguments are
	// the stored value and the RPC's response, which also carries the settings.
	plans *exchange.Record[[]planProgress, report]
	// started is set once Start has loaded the file of plans. An update before that would overwrite the file.
	started atomic.Bool

	mu           sync.Mutex
	peerSettings map[dkek.NodeID]api.NodeSettings // the settings of the members that responded to the last query
}

// NewPeers returns a Peers that reports own as this node's settings. It is inactive until Start is called.
func NewPeers(n *local.Node, own api.NodeSettings) *Peers {
	names := exchange.Names{File: "plan-progress", Method: Method,
		Subject: "plan: the progress record"}
	return &Peers{
		node: n, ownSettings: own, plans: exchange.New[[]planProgress, report](n, names),
		peerSettings: map[dkek.NodeID]api.NodeSettings{},
	}
}

// Start loads the stored progress of plans, serves [Method], and polls the members until the node stops.
func (p *Peers) Start() {
	p.plans.Start(func(plans []planProgress) report { return report{settings(p.ownSettings), plans} })
	p.started.Store(true)
	p.node.StartChangeLoop(nil /* timer only */, exchange.Interval, func(ctx context.Context) {
		p.Refresh(ctx, p.node.View())
	})
}

// Refresh queries the other members and records their reports. If a query fails, that member's settings become
// unknown, unless ctx was cancelled. Refresh does nothing before Start.
func (p *Peers) Refresh(ctx context.Context, view *fsm.View) {
	if !p.started.Load() {
		return
	}
	p.plans.QueryMembers(ctx, view, func(from dkek.NodeID, theirs report, err error) {
		p.recordPlans(theirs.Plans) // empty if the query failed
		p.mu.Lock()
		defer p.mu.Unlock()
		if err == nil {
			p.peerSettings[from] = api.NodeSettings(theirs.Settings)
		} else if !errors.Is(ctx.Err(), context.Canceled) {
			delete(p.peerSettings, from)
		}
	})
}

// Settings returns the settings of this node or another member, or nil if they are not known.
func (p *Peers) Settings(id dkek.NodeID) *api.NodeSettings {
	if id == p.node.ID() {
		return new(p.ownSettings)
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if s, ok := p.peerSettings[id]; ok {
		return &s
	}
	return nil
}

// CheckRequiredSinks queries the members, and returns an error unless each of them reports a required audit sink.
// That is a destination for audit records that is configured with the setting audit-required.
func (p *Peers) CheckRequiredSinks(ctx context.Context, view *fsm.View) error {
	p.Refresh(ctx, view)
	var problems []string
	for _, m := range local.SortedMembers(view) {
		if s := p.Settings(m.ID); s == nil {
			problems = append(problems, m.Name+" does not respond")
		} else if !s.RequiredSink {
			problems = append(problems, m.Name+" has none")
		}
	}
	if problems == nil {
		return nil
	}
	return &fsm.Error{Code: fsm.WrongState, Message: "auditing can be required only while every member reports a " +
		"required audit sink (the setting audit-required), but " + strings.Join(problems, ", ") +
		": add a sink to each node that has none, and start any that is stopped (docs/tasks/audit.md)"}
}
