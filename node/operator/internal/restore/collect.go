package restore

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"sync"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/operator/internal/review"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// A collector holds the working state of one call of [Collect].
type collector struct {
	session *session.Session
	options Options

	pinned          []api.Endpoint // the members of the cluster file
	accepted        keySet         // those of them that the operator has verified; a node may have invented the others
	pinnedOperators fsm.OperatorSet
	stolen          map[string]bool // by node ID

	responses  []*response // in the order of [collector.knownNodes]
	sources    []*source   // see [collector.readSources]
	unreadable []*source
	namedBase  *source // nil unless Options.Base is set
	signed     signedRecords

	files       map[string]*source // the user's files, by their real paths
	visitedDirs map[string]bool

	lines map[string][]review.Line // the review, by label

	progressMu sync.Mutex // serialises the progress events of concurrent queries
}

// Collect gathers the evidence of the pinned members and of the backups that options name, decides which of it counts,
// and merges that. It changes no node. The members' states are stored in a temporary directory until it returns.
// One that has a key version whose loss is accepted is also saved next to the cluster file.
//
// If the user must decide something, the error has a hint, and wraps [ErrNoState], [*MemberError], [*UnusableError],
// [*MutualRemovalError], [*DivergedError], [*LossError], [*UnconfirmedError], [*OperatorsError] or [*SharingError].
func Collect(ctx context.Context, s *session.Session, options Options) (*Result, error) {
	c, err := newCollector(s, options)
	if err != nil {
		return nil, err
	}
	dir, err := os.MkdirTemp("", "keycustodian-restore-")
	if err != nil {
		return nil, err
	}
	defer os.RemoveAll(dir)
	if err := c.gatherEvidence(ctx, dir); err != nil {
		return nil, withHint(err)
	}
	result, err := c.mergeEvidence(ctx)
	if options.EscrowDKEK != (dkek.KCV{}) && errors.As(err, new(*LossError)) {
		return nil, hints.Wrap(fmt.Sprintf("the files of the DKEK %v do not unwrap these versions: specify those of "+
			"the rekey's other DKEK, or start more members; otherwise add --accept-loss", options.EscrowDKEK), err)
	}
	return result, withHint(err)
}

// FindLaterBackups returns the paths of the backups in options that an earlier restore has not used, and that are later
// than all its evidence. doc is the plan of that restore, and heads is its evidence. The files are not verified.
func FindLaterBackups(s *session.Session, options Options, doc *plandoc.Document, heads []Head) ([]string, error) {
	c, err := newCollector(s, options)
	if err != nil {
		return nil, err
	}
	if err := c.addUserPaths(); err != nil {
		return nil, err
	}
	var reached Position
	for _, head := range heads {
		reached = laterOf(reached, head.Position)
	}
	var paths []string
	for _, file := range c.sources {
		header := peekStatement(file.path)
		isStolenSigner := func(m plandoc.Member) bool { return m.Stolen && m.ID == header.Node.String() }
		isLater := laterOf(reached, Position{header.Incarnation, header.Index}) != reached
		precedesRestore := header.Cluster == c.pinnedOperators.Cluster && header.Incarnation < doc.Incarnation
		if isLater && precedesRestore && !slices.ContainsFunc(doc.Members, isStolenSigner) {
			paths = append(paths, file.path)
		}
	}
	return paths, nil
}

func newCollector(s *session.Session, options Options) (*collector, error) {
	journals := s.Trust.Path + ".plans"
	if options.NewCluster != nil {
		s = options.NewCluster.sessionOfOriginal(s)
	}
	file := s.Trust.File
	if file == nil || file.Operators == nil {
		return nil, hints.Wrap("specify an operator's cluster file with NODECTL_CLUSTER or --cluster",
			session.Invalidf("a restore requires a cluster file that lists the operators"))
	}
	operators, err := trust.OperatorSetFromWire(file.Cluster.ID, *file.Operators)
	if err != nil {
		return nil, fmt.Errorf("cluster file: %w", err)
	}
	c := &collector{
		session: s, options: options, pinned: s.Trust.Members(), pinnedOperators: operators,
		accepted: keySet{}, stolen: map[string]bool{}, files: map[string]*source{}, visitedDirs: map[string]bool{},
		signed: signedRecords{operatorSets: map[string]fsm.OperatorSetRecord{}, rules: map[string]fsm.RuleRecord{}},
		lines:  map[string][]review.Line{},
	}
	c.visitedDirs[realPath(journals)] = true // see [collector.addUserPaths]
	unaccepted := s.Trust.UnacceptedMembers()
	for _, m := range c.pinned {
		if !slices.Contains(unaccepted, m) {
			c.accepted[keyOf(m)] = true
		}
	}
	return c, nil
}

// gatherEvidence finds and verifies all sources, and marks those that count. It stores the members' states in dir.
func (c *collector) gatherEvidence(ctx context.Context, dir string) error {
	// A new node may have the name of the stolen member that it replaces.
	unpinnedStolen := c.resolveStolen(c.options.Stolen, clusterfile.SubtractMembers(c.pinned, c.options.Nodes))
	if err := c.addUserPaths(); err != nil {
		return err
	}
	if err := c.queryMembers(ctx, dir); err != nil {
		return err
	}
	c.trustMembers()
	if err := c.resolveBase(); err != nil {
		return err
	}
	if err := c.readSources(ctx); err != nil {
		return err
	}
	if err := c.resolveStolenSigners(unpinnedStolen); err != nil {
		return err
	}
	if err := c.acceptSwitchedNodes(ctx); err != nil {
		return err
	}
	return c.markCountingSources()
}

// mergeEvidence computes the result from the sources that count.
func (c *collector) mergeEvidence(ctx context.Context) (*Result, error) {
	states, err := c.selectStates(ctx)
	if err != nil {
		return nil, err
	}
	base := states[0]
	if err := c.signed.checkInheritedRules(base); err != nil {
		return nil, err
	}
	var later *provenSharing
	if c.options.EscrowDKEK == (dkek.KCV{}) {
		if later, err = c.selectSharing(base.view); err != nil {
			return nil, err
		}
	} else if err := checkEscrowCoversBase(c.options.EscrowDKEK, base.view); err != nil {
		return nil, err
	}
	merged, report, err := fsm.Merge(base.view, viewsOf(states[1:]), c.mergeOptions(base.view, later))
	if err != nil {
		return nil, err
	}
	if err := c.checkOperators(merged); err != nil {
		return nil, err
	}
	reinstated, err := c.checkMemberLists()
	if err != nil {
		return nil, err
	}
	if err := checkReinstated(reinstated, report); err != nil {
		return nil, err
	}
	if err := c.checkUnconfirmedChanges(ctx, states, merged, report); err != nil {
		return nil, err
	}

	result := &Result{Merged: merged, Report: report, Known: c.knownPositions(), start: merged.StartIncarnation}
	for _, s := range states {
		result.Heads = append(result.Heads, s.head)
	}
	for _, r := range c.responses {
		if r.log != nil && r.log.head.Digest == states[0].head.Digest {
			result.BaseMembers = append(result.BaseMembers, r.Name, r.ID)
		}
	}
	for _, s := range states[1:] {
		result.settled = append(result.settled, s.view.Head())
	}
	for _, s := range c.countingSources() {
		result.seen = append(result.seen, s.head)
	}
	if err := c.classifyMembers(result, states); err != nil {
		return nil, err
	}
	if err := c.acceptLosses(ctx, states, result); err != nil {
		return nil, err
	}
	if err := c.recordSharing(result, later); err != nil {
		return nil, err
	}
	c.reportMerge(states, report)
	c.reportPendingDeletions(merged)
	c.reportOperators(merged)
	if err := c.reportUnconfirmed(ctx, base, merged); err != nil {
		return nil, err
	}
	if err := c.reportOmittedVersions(ctx, states, merged); err != nil {
		return nil, err
	}
	result.lines = c.orderedLines()
	if c.options.NewCluster != nil {
		result.useForNewCluster(c.options.NewCluster)
	}
	return result, nil
}

// mergeOptions returns the options for a merge into base. later is nil unless it replaces the sharing of base.
func (c *collector) mergeOptions(base *fsm.View, later *provenSharing) fsm.MergeOptions {
	options := fsm.MergeOptions{
		Reinstate:    c.options.Reinstate,
		ReinstateAll: slices.Contains(c.options.Reinstate, reinstateAll),
		EscrowDKEK:   c.options.EscrowDKEK,
		// The operators are going back to before a theft, so the thief may have chosen or seen the later versions.
		DisableNewVersions: c.namedBase != nil && len(c.stolen) > 0,
	}
	if later != nil {
		options.DKEKs = later.dkeks()
	}
	if escrow := c.options.EscrowDKEK; escrow != (dkek.KCV{}) {
		isOfOtherDKEK := func(p *provenSharing) bool { return p.kcv != escrow }
		options.EscrowWasReplaced = slices.ContainsFunc(c.verifyProofs(base), isOfOtherDKEK)
	}
	c.signed.addToOptions(&options, base)
	for _, r := range c.responses {
		c.addKnownClients(&options, base, r)
		c.addKnownDevices(&options, base, r)
	}
	return options
}

const reinstateAll = "all"

// checkReinstated returns an error if one of names has exempted nothing, since it is then probably misspelt.
func checkReinstated(names []string, report *fsm.MergeReport) error {
	for _, name := range names {
		isExempted := func(e fsm.MergeEffect) bool { return e.Reinstated && (e.Name == name || e.Subject() == name) }
		if name != reinstateAll && !slices.ContainsFunc(report.Effects, isExempted) {
			return hints.Wrap("run the command without --reinstate to see what can be reinstated",
				session.Invalidf("cannot reinstate %.128q: the restore does not restrict it", name))
		}
	}
	return nil
}
