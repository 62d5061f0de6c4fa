// Package selfcheck determines whether a running node would still work after a restart. A running node holds its
// files open and its secrets in memory, so it would not otherwise notice that they are gone.
//
// Start with [Checker]. A check reads a bounded amount of each file, changes none, and never contacts a device.
// A scrub reads all of the log, the snapshot and a software device's file from the disk, and repairs what it can.
package selfcheck

import (
	"context"
	"errors"
	"io/fs"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/node/internal/text"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// Method is the peer RPC that makes a member check itself. The response is a [Report].
const Method = "node.check-v2"

const (
	checkInterval  = 5 * time.Minute // between the checks that nobody has requested
	queryTimeout   = time.Second
	publishTimeout = queryTimeout / 2 // for committing a change in the share's health

	// After a burst of maxBurst requested checks, at most one runs in each minCheckInterval.
	maxBurst         = 20
	minCheckInterval = time.Second

	// These limit what is accepted from another member.
	maxTexts   = 16
	maxTextLen = 500
)

// A Report is the result of a check. Each text is a clause about the node, and contains no secret.
type Report struct {
	Files     []string `cbor:"1,keyasint,omitempty"` // problems with the data files and the share
	Device    []string `cbor:"2,keyasint,omitempty"` // problems with the software device's file
	Secrets   []string `cbor:"3,keyasint,omitempty"` // problems with the files of secrets and of the certificate
	Unchecked []string `cbor:"4,keyasint,omitempty"` // what could not be checked, and why
	// ShareIndex is a log index at which the state shows the last change that a check found in the node's share.
	ShareIndex uint64 `cbor:"5,keyasint,omitempty"`
	// Repaired is the last damage that a scrub has repaired.
	Repaired string `cbor:"6,keyasint,omitempty"`
	// Settings lists the problems with the node's settings and with the files that they refer to. SettingsFatal is
	// true if one of them would keep the node from working after a restart.
	Settings      []string `cbor:"7,keyasint,omitempty"`
	SettingsFatal bool     `cbor:"8,keyasint,omitempty"`
	// Warnings are those that only the member itself can determine. They are set only in another member's report.
	Warnings []Warning `cbor:"9,keyasint,omitempty"`
}

// A Warning is a member's status warning about itself. Text does not name the member.
type Warning struct {
	Topic string `cbor:"1,keyasint"`
	Cause string `cbor:"2,keyasint,omitempty"`
	Text  string `cbor:"3,keyasint"`
}

// Subjects lists what a node checks.
type Subjects struct {
	Files *datadir.Tracked // nil for a node in memory
	// Secrets maps the name of a setting to the source of its secret: see node.Config.SecretSources.
	Secrets      map[string]string
	IsSealSecret func(*secret.Bytes) bool
	// IsEnteredPIN compares a PIN with the one that was entered or set since the start, if there is one.
	IsEnteredPIN func(*secret.Bytes) (matches, known bool)
	VerifyShare  func(context.Context) (changed bool, err error)
	Device       func() error
	ScrubDevice  func(context.Context) (repaired bool, damage error)
	Certificate  func() error
	Rules        func() error                                         // loads the stored approval rules
	Settings     func(context.Context) (problems []error, fatal bool) // may be nil
	Warnings     func() []Warning
}

// A Checker checks its own node, and caches the reports of the other members.
type Checker struct {
	node     *local.Node
	requests chan chan struct{} // the loop closes the inner channel once the report is up to date
	reports  sync.Map           // the last Report of each dkek.NodeID
	started  chan struct{}      // closed by Start
	overdue  atomic.Bool        // the last check that Refresh requested of this node timed out

	log           *replog.Raft           // set by Start; nil unless the node has its own log on disk
	scrubRequests chan chan struct{}     // like requests, for a scrub
	scrubbed      atomic.Pointer[Report] // the result of the last scrub, or nil

	// After Start, only the loop uses these fields.
	subjects     Subjects
	logFile      fs.FileInfo              // the Raft log's file when it was last intact; nil without such a file
	firstSecrets map[string]*secret.Bytes // the device's secrets as first read, by setting
}

// New returns a Checker that is inactive until Start is called.
func New(n *local.Node) *Checker {
	return &Checker{node: n, requests: make(chan chan struct{}), started: make(chan struct{}),
		scrubRequests: make(chan chan struct{}), firstSecrets: map[string]*secret.Bytes{}}
}

// Start serves [Method], and checks the node periodically until it stops. The log of m must be open.
func (c *Checker) Start(m *local.Membership, subjects Subjects) {
	c.subjects = subjects
	c.recordLogFile(m)
	local.Handle(c.node, Method, func(ctx context.Context, _ *fsm.Member, _ local.Empty) (Report, error) {
		r, err := c.requestCheck(ctx)
		r.Warnings = subjects.Warnings()
		return r, err
	})
	c.node.Go(c.run)
	c.node.Go(c.runScrubs)
	close(c.started)
}

// run performs all checks, one at a time, so that a hung disk blocks only this goroutine.
func (c *Checker) run(ctx context.Context) {
	defer func() {
		for _, s := range c.firstSecrets {
			s.Wipe()
		}
	}()
	c.checkSecrets(ctx, &Report{}) // records the secrets with which the node has started
	tick := wait.AfterAligned(checkInterval)
	var paidUntil time.Time // a leaky bucket: each requested check adds minCheckInterval
	for {
		select {
		case <-ctx.Done():
			return
		case <-tick:
			tick = wait.AfterAligned(checkInterval)
			c.check(ctx)
			c.forgetPeers()
		case done := <-c.requests:
			if debt := max(0, time.Until(paidUntil)); debt < maxBurst*minCheckInterval {
				paidUntil = time.Now().Add(debt + minCheckInterval)
				c.scrubIfSmall(ctx)
				c.check(ctx)
			}
			close(done)
		}
	}
}

// check checks the node and stores the report.
func (c *Checker) check(ctx context.Context) {
	report := Report{ShareIndex: c.Report(c.node.ID()).ShareIndex}
	publishCtx, cancel := context.WithTimeout(ctx, c.node.ScaleTimeout(publishTimeout))
	changed, shareErr := c.subjects.VerifyShare(publishCtx)
	cancel()
	if changed {
		report.ShareIndex = c.node.View().Index()
	}
	report.Files = describe(append(c.checkDataFiles(ctx), shareErr)...)
	report.Device = describe(c.subjects.Device())
	if scrubbed := c.scrubbed.Load(); scrubbed != nil {
		report.Files = append(report.Files, scrubbed.Files...)
		report.Device = append(report.Device, scrubbed.Device...)
		report.Repaired = scrubbed.Repaired
	}
	report.Secrets = describe(c.subjects.Certificate())
	c.checkSecrets(ctx, &report)
	if c.subjects.Settings != nil {
		problems, fatal := c.subjects.Settings(ctx)
		report.Settings, report.SettingsFatal = describe(problems...), fatal
	}
	c.reports.Store(c.node.ID(), report)
	c.overdue.Store(false)
}

// describe returns the texts of the errors that are not nil.
func describe(errs ...error) (texts []string) {
	for _, err := range errs {
		if err != nil {
			texts = append(texts, hints.Explain(err))
		}
	}
	return texts
}

// requestCheck returns the report of a new check or, above the rate limit, of the previous one.
func (c *Checker) requestCheck(ctx context.Context) (Report, error) {
	if err := requestAndWait(ctx, c.requests); err != nil {
		return Report{}, err
	}
	return c.Report(c.node.ID()), nil
}

// requestAndWait sends a request to a loop, and waits until the loop has handled it.
func requestAndWait(ctx context.Context, requests chan<- chan struct{}) error {
	done := make(chan struct{})
	select {
	case requests <- done:
	case <-ctx.Done():
	}
	select {
	case <-done:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// Refresh makes every member check itself, and caches the reports. It does nothing before Start.
func (c *Checker) Refresh(ctx context.Context, view *fsm.View) {
	select {
	case <-c.started:
	default:
		return
	}
	var own sync.WaitGroup
	defer own.Wait()
	own.Go(func() { // view need not list this node yet
		ctx, cancel := context.WithTimeout(ctx, c.node.ScaleTimeout(queryTimeout))
		defer cancel()
		if _, err := c.requestCheck(ctx); !errors.Is(err, context.Canceled) {
			c.overdue.Store(err != nil)
		}
	})
	c.node.QueryOtherMembers(ctx, view, queryTimeout, func(ctx context.Context, id dkek.NodeID) {
		c.reports.Store(id, c.queryMember(ctx, id))
	})
}

// queryMember makes another member check itself, and returns its report with the size limited.
func (c *Checker) queryMember(ctx context.Context, id dkek.NodeID) Report {
	var r Report
	if err := c.node.RequestReport(ctx, id, Method, local.Empty{}, &r); err != nil {
		return Report{} // other warnings cover a member that is down
	}
	r.Files, r.Device, r.Secrets, r.Settings = limit(r.Files), limit(r.Device), limit(r.Secrets), limit(r.Settings)
	r.Unchecked, r.Repaired = nil, text.Truncate(r.Repaired, maxTextLen)
	r.Warnings = r.Warnings[:min(len(r.Warnings), maxTexts)]
	for i := range r.Warnings {
		r.Warnings[i].Text = text.Truncate(r.Warnings[i].Text, maxTextLen)
	}
	return r
}

// forgetPeers evicts the other members' reports. Only a status request refreshes them, so the metrics would otherwise
// continue to show a problem that has been repaired.
func (c *Checker) forgetPeers() {
	for id := range c.reports.Range {
		if id != c.node.ID() {
			c.reports.Delete(id)
		}
	}
}

func limit(texts []string) (limited []string) {
	for _, t := range texts[:min(len(texts), maxTexts)] {
		limited = append(limited, text.Truncate(t, maxTextLen))
	}
	return limited
}

// Report returns the last report of this node or another member. It is empty if there is none.
func (c *Checker) Report(id dkek.NodeID) Report {
	stored, _ := c.reports.Load(id)
	report, _ := stored.(Report)
	return report
}

// Unchecked returns what this node's last check did not cover.
func (c *Checker) Unchecked() []string {
	if c.overdue.Load() {
		return []string{"the node's files, because the check did not finish in time"}
	}
	return c.Report(c.node.ID()).Unchecked
}
