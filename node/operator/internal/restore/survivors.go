package restore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/client/retry"
	"github.com/keycustodian/keycustodian/node/cluster/causes"
	"github.com/keycustodian/keycustodian/node/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// A response is the evidence of one member.
type response struct {
	Survivor
	log, backup *source // nil if the member has none
}

// knownNodes returns the pinned members, followed by the other nodes in [Options.Nodes].
func (c *collector) knownNodes() []api.Endpoint {
	return slices.Concat(c.pinned, clusterfile.SubtractMembers(c.options.Nodes, c.pinned))
}

func (c *collector) isRequested(m api.Endpoint) bool {
	return clusterfile.ContainsMember(c.options.Nodes, m)
}

// queryMembers collects the evidence of the known nodes that are not stolen, and stores their states in dir.
func (c *collector) queryMembers(ctx context.Context, dir string) error {
	if c.options.NewCluster != nil {
		return nil
	}
	defer c.session.StartProgress("collecting the members' evidence")()
	members := slices.DeleteFunc(c.knownNodes(), func(m api.Endpoint) bool { return c.stolen[m.ID] })
	responses, errs := make([]*response, len(members)), make([]error, len(members))
	var wg sync.WaitGroup
	for i, m := range members {
		wg.Go(func() { responses[i], errs[i] = c.queryStartedMember(client.WithMember(ctx, m), m, dir) })
	}
	wg.Wait()
	c.session.ShowIdle()
	if ctx.Err() != nil {
		return ctx.Err()
	}

	for i, r := range responses {
		if errs[i] != nil && c.isRequested(members[i]) {
			continue // it is not given up, and the caller checks that it is blank
		}
		if errors.Is(errs[i], errSilent) {
			continue
		}
		if errs[i] != nil {
			// The member is running and may have the newest state, so it must not be given up unnoticed.
			return &MemberError{Member: members[i], Err: errs[i]}
		}
		if err := c.signed.addReport(c.pinnedOperators.Cluster, r.Report); err != nil {
			return &MemberError{Member: members[i], Err: err}
		}
		c.responses = append(c.responses, r)
		for _, s := range []*source{r.log, r.backup} {
			if s != nil {
				c.sources = append(c.sources, s)
			}
		}
	}
	return nil
}

// startTimeout limits the wait for a member that is starting. A start includes loading the state, and waiting for the
// lost members to respond.
const startTimeout = 2 * time.Minute

// queryStartedMember is like [collector.queryMember], but waits for a member that is still starting.
func (c *collector) queryStartedMember(ctx context.Context, m api.Endpoint, dir string) (*response, error) {
	deadline := time.Now().Add(startTimeout)
	for {
		r, err := c.queryMember(ctx, m, dir)
		if causes.FromError(err) != api.CauseStarting || time.Now().After(deadline) {
			return r, err
		}
		c.progressMu.Lock()
		c.session.ShowProgress("waiting for " + m.Name + " to start")
		c.progressMu.Unlock()
		if err := retry.Sleep(ctx, time.Second); err != nil {
			return nil, err
		}
	}
}

var errSilent = errors.New("the member does not respond")

// queryMember returns the evidence of m, or errSilent. It does not modify c.
func (c *collector) queryMember(ctx context.Context, m api.Endpoint, dir string) (*response, error) {
	remote := c.session.Client
	report, err := remote.RestoreEvidence(ctx)
	if errors.As(err, new(*client.UnreachableError)) && !errors.As(err, new(*api.Error)) {
		return nil, errSilent
	} else if err != nil {
		return nil, err
	}
	isMember := report.Node == m.ID && fsm.FingerprintOf(report.Public).String() == m.Fingerprint
	if !isMember || report.Cluster != c.pinnedOperators.Cluster.String() {
		return nil, errors.New("its response is for another node or cluster than the cluster file lists")
	}

	r := &response{Endpoint: m, Report: report}
	if report.Log.HasState {
		r.log = &source{name: "the log of " + m.Name, sender: m.Name}
		if report.HostLog != nil {
			r.log.name = "the state of " + m.Name
		}
		if r.log.path, err = download(ctx, dir, maxDownloadBytes, remote.RestoreLog); err != nil {
			return nil, err
		}
	}
	if report.BackupFile != "" {
		r.backup = &source{name: fmt.Sprintf("the backup %.200q of %s", report.BackupFile, m.Name), sender: m.Name}
		if r.backup.path, err = download(ctx, dir, maxDownloadBytes, remote.RestoreBackup); err != nil {
			return nil, err
		}
	}
	return r, nil
}

// maxDownloadBytes limits how much of the operator's disk a member can fill with one state. A million keys need less.
const maxDownloadBytes = 8 << 30

var errTooLarge = errors.New("its state is too large to be genuine")

// download writes the backup that fetch streams to a new file in dir, and returns its path. It fails with errTooLarge
// after limit bytes.
func download(
	ctx context.Context, dir string, limit int64, fetch func(context.Context, func(io.Reader) error) error,
) (path string, err error) {
	err = fetch(ctx, func(content io.Reader) error {
		file, err := os.CreateTemp(dir, "*.backup")
		if err != nil {
			return err
		}
		path = file.Name()
		size, copyErr := io.Copy(file, io.LimitReader(content, limit+1))
		closeErr := file.Close()
		if size > limit {
			return errTooLarge
		}
		return cmp.Or(copyErr, closeErr)
	})
	return path, err
}

func laterOf(a, b Position) Position {
	if cmp.Or(cmp.Compare(b.Incarnation, a.Incarnation), cmp.Compare(b.Index, a.Index)) > 0 {
		return b
	}
	return a
}

// knownPositions returns every position that the new log must exceed.
func (c *collector) knownPositions() []fsm.LogPosition {
	known := []fsm.LogPosition{{Incarnation: c.session.Trust.Incarnation()}}
	for _, s := range c.countingSources() {
		known = append(known, fsm.LogPosition{Incarnation: s.head.Incarnation, Index: s.head.Index})
	}
	for _, r := range c.responses {
		log, recorded := r.Report.Log, r.Report.Recorded
		known = append(known, fsm.LogPosition{Index: log.Index, Term: log.Term},
			fsm.LogPosition{Incarnation: recorded.Incarnation, Index: recorded.Index, Term: log.CurrentTerm})
	}
	return known
}

// unfencedMembers returns the members that were given up by a restore which never took effect. Only the nodes of a
// restore that names them again will fence them.
func (c *collector) unfencedMembers(states []state) (members []api.Endpoint) {
	for _, s := range states {
		// A leader would have appended an entry, which does not change the state.
		hadNoLeader := slices.ContainsFunc(c.responses, func(r *response) bool {
			return r.log != nil && r.log.head == s.head && r.Report.Log.Index == s.head.Index
		})
		for m := range s.view.RemovedMembers() {
			if hadNoLeader && m.Index == s.view.Index() && endsWithRestore(s.view) {
				members = append(members,
					api.Endpoint{ID: m.ID.String(), Name: m.Name, Address: m.Addr, Fingerprint: m.Fingerprint.String()})
			}
		}
	}
	return members
}

// classifyMembers sets result.Survivors and result.Lost, and reports the members that are given up.
func (c *collector) classifyMembers(result *Result, states []state) error {
	listed, removed := map[string]api.Endpoint{}, map[string]bool{}
	known, unfenced := c.knownNodes(), c.unfencedMembers(states)
	members := slices.Concat(known, unfenced)
	for m := range result.Merged.Members() {
		listed[m.ID.String()] = endpointOf(m)
		members = append(members, endpointOf(m))
	}
	for m := range result.Merged.RemovedMembers() {
		removed[m.ID.String()] = true
	}
	// Of several entries for one member, that of the cluster file remains.
	slices.SortStableFunc(members, func(a, b api.Endpoint) int { return cmp.Compare(a.ID, b.ID) })
	members = slices.CompactFunc(members, func(a, b api.Endpoint) bool { return a.ID == b.ID })

	for _, m := range members {
		i := slices.IndexFunc(c.responses, func(r *response) bool { return r.ID == m.ID })
		row, isListed := listed[m.ID]
		var reason string
		switch {
		case c.stolen[m.ID]:
			reason = "it is stolen"
		case !slices.Contains(known, m):
			reason = "it is not in your cluster file, and was not contacted"
		case i < 0 && c.isRequested(m):
			continue // a blank node, which an unfinished restore may have listed
		case i < 0 && isListed && row.Fingerprint == m.Fingerprint && c.mayStayAbsent(row):
			id, _ := trust.ParseClusterID(m.ID) // the two IDs have the same format, and this one is from a row
			member, _ := result.Merged.Member(dkek.NodeID(id))
			result.Absent = append(result.Absent, AbsentMember{Endpoint: m, Public: member.Public})
			c.warn(labelEvidence, "%s is down; it stays a member unless you name it with --lost", m.Name)
			continue
		case i < 0:
			reason = "it does not respond"
		case !isListed && (removed[m.ID] || c.wasOmittedByRestore(m, states)):
			removed[m.ID] = true
			reason = "it responds, but the evidence shows that it was removed"
		case isListed && row.Fingerprint != m.Fingerprint:
			return hints.Wrap("specify a backup from after its key was rotated, or stop that member",
				fmt.Errorf("%s responds with the key %.16s, but the restored state would have %.16s",
					m.Name, m.Fingerprint, row.Fingerprint))
		default:
			survivor := c.responses[i].Survivor
			survivor.Joins = !isListed
			result.Survivors = append(result.Survivors, survivor)
			c.reportUnreadableFiles(survivor)
			continue
		}
		if !isListed && !removed[m.ID] && len(c.responses) == 0 { // the new nodes will not know its key or its address
			reason += "; it joined after the base and cannot be fenced, so make sure that it never starts again"
		}
		c.warn(labelGivenUp, "%s at %s: %s", m.Name, m.Address, reason)
		// If only an outdated cluster file lists the member, naming it would make the operators' plans differ.
		if !removed[m.ID] || clusterfile.ContainsID(unfenced, m.ID) {
			result.Lost = append(result.Lost, plandoc.Member{Endpoint: m, Leaves: true, Stolen: c.stolen[m.ID]})
		}
	}
	return nil
}

// wasOmittedByRestore reports whether the pinned member m is missing from an incarnation that is later than the cluster
// file. A restore records no removal of a member that had joined after its base.
func (c *collector) wasOmittedByRestore(m api.Endpoint, states []state) bool {
	return !c.isRequested(m) && slices.ContainsFunc(states, func(s state) bool {
		isListed := slices.ContainsFunc(s.members, func(key nodeKey) bool { return key.id == m.ID })
		return s.head.Incarnation > c.session.Trust.Incarnation() && !isListed
	})
}

func (c *collector) reportUnreadableFiles(s Survivor) {
	r := s.Report
	for _, text := range []string{r.Log.Error, r.Recorded.Error, r.LaterError, r.KnownRemovalsError} {
		if text != "" {
			c.note(labelEvidence, "%s reports: %.300s", s.Name, text)
		}
	}
}
