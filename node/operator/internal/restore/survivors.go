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

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// A response is the evidence of one pinned member.
type response struct {
	Survivor
	log, backup *source // nil if the member has none
}

// queryMembers collects the evidence of the pinned members that are not stolen, and stores their states in dir.
func (c *collector) queryMembers(ctx context.Context, dir string) error {
	defer c.session.StartProgress("collecting the members' evidence")()
	members := slices.DeleteFunc(slices.Clone(c.pinned), func(m api.Endpoint) bool { return c.stolen[m.ID] })
	responses, errs := make([]*response, len(members)), make([]error, len(members))
	var wg sync.WaitGroup
	for i, m := range members {
		wg.Go(func() { responses[i], errs[i] = c.queryMember(client.WithMember(ctx, m), m, dir) })
	}
	wg.Wait()
	if ctx.Err() != nil {
		return ctx.Err()
	}

	for i, r := range responses {
		if errors.Is(errs[i], errSilent) {
			continue
		}
		if errs[i] != nil {
			// The member is running and may have the newest state, so it must not be given up unnoticed.
			return &MemberError{Member: members[i], Err: errs[i]}
		}
		if err := c.signed.addReport(r.Report); err != nil {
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
		if r.log.path, err = download(ctx, dir, remote.RestoreLog); err != nil {
			return nil, err
		}
	}
	if report.BackupFile != "" {
		r.backup = &source{name: fmt.Sprintf("the backup %.200q of %s", report.BackupFile, m.Name), sender: m.Name}
		if r.backup.path, err = download(ctx, dir, remote.RestoreBackup); err != nil {
			return nil, err
		}
	}
	return r, nil
}

// download writes the backup that fetch streams to a new file in dir, and returns its path.
func download(
	ctx context.Context, dir string, fetch func(context.Context, func(io.Reader) error) error,
) (path string, err error) {
	err = fetch(ctx, func(content io.Reader) error {
		file, err := os.CreateTemp(dir, "*.backup")
		if err != nil {
			return err
		}
		path = file.Name()
		_, copyErr := io.Copy(file, content)
		closeErr := file.Close()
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

// classifyMembers sets result.Survivors and result.Lost, and reports the members that are given up.
func (c *collector) classifyMembers(result *Result) error {
	listed, removed := map[string]api.Endpoint{}, map[string]bool{}
	members := slices.Clone(c.pinned)
	for m := range result.Merged.Members() {
		listed[m.ID.String()] = endpointOf(m)
		if !slices.ContainsFunc(c.pinned, func(pinned api.Endpoint) bool { return pinned.ID == m.ID.String() }) {
			members = append(members, endpointOf(m))
		}
	}
	for m := range result.Merged.RemovedMembers() {
		removed[m.ID.String()] = true
	}
	slices.SortFunc(members, func(a, b api.Endpoint) int { return cmp.Compare(a.ID, b.ID) })

	for _, m := range members {
		i := slices.IndexFunc(c.responses, func(r *response) bool { return r.ID == m.ID })
		row, isListed := listed[m.ID]
		var reason string
		switch {
		case c.stolen[m.ID]:
			reason = "it is stolen"
		case !slices.Contains(c.pinned, m):
			reason = "it is not in your cluster file, and was not contacted"
		case i < 0:
			reason = "it does not respond"
		case !isListed && removed[m.ID]:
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
		result.Lost = append(result.Lost, m)
		c.warn(labelGivenUp, "%s at %s: %s", m.Name, m.Address, reason)
	}
	return nil
}

func (c *collector) reportUnreadableFiles(s Survivor) {
	for _, text := range []string{s.Report.Log.Error, s.Report.Recorded.Error, s.Report.LaterError} {
		if text != "" {
			c.note(labelEvidence, "%s reports: %.300s", s.Name, text)
		}
	}
}
