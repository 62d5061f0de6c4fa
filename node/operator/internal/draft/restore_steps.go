package draft

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/nodecode"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/escrowfile"
	"github.com/keycustodian/keycustodian/node/operator/internal/engine"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/restore"
	"github.com/keycustodian/keycustodian/node/operator/internal/review"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// This file drafts a restore from the caller's evidence: its state, its statement, and the steps that follow it.

const (
	restoreIntention = "cluster restore"
	tooFewShares     = "the members that respond have too few DKEK shares"
)

// An authorChoice holds the terms of a restore that do not follow from the evidence and the request.
type authorChoice struct {
	time, expires int64 // in Unix milliseconds
	reason        string
	isRekeyDue    bool         // see [plan.Restore].RekeyDue
	source        *plan.Source // the files that supply the DKEK; nil if they are not chosen yet
}

// collectEvidence collects the evidence, pins its signed changes of the operators, and determines the nodes.
func (r *restorer) collectEvidence(ctx context.Context) (err error) {
	if r.evidence, err = restore.Collect(ctx, r.Session, r.Options); err != nil {
		return err
	}
	if err := r.checkNeedsRestore(); err != nil {
		return err
	}
	if err := r.checkSurvivorsAccepted(); err != nil {
		return err
	}
	if err := r.followOperatorChanges(ctx); err != nil {
		return err
	}
	target, err := r.addSurvivors(ctx)
	if err != nil {
		return err
	}
	if err := r.addNewNodes(ctx, target); err != nil {
		return err
	}
	if len(r.members) == 0 {
		return cause.NodeCodeMissing.Wrap(session.Invalidf("no member responds"))
	}
	if err := r.checkNoLaterDKEK(); err != nil {
		return err
	}
	if err := r.addAbsentMembers(); err != nil {
		return err
	}
	if err := r.checkHostServers(); err != nil {
		return err
	}
	return r.addLostMembers()
}

// checkSurvivorsAccepted returns an error unless the caller has verified the key of each survivor. A node may have
// invented a member of the cluster file, and the plan would send the DKEK there although nobody has requested that.
func (r *restorer) checkSurvivorsAccepted() error {
	unaccepted := clusterfile.SubtractMembers(r.Trust.UnacceptedMembers(), r.Options.Nodes)
	isLost := func(m api.Endpoint) bool { return !r.isSurvivor(m.ID) && !r.isAbsent(m.ID) }
	unaccepted = slices.DeleteFunc(unaccepted, isLost)
	if len(unaccepted) > 0 {
		return trust.UnacceptedError(unaccepted)
	}
	return nil
}

func (r *restorer) isSurvivor(id string) bool {
	return slices.ContainsFunc(r.evidence.Survivors, func(s restore.Survivor) bool { return s.ID == id })
}

// operatorChain returns the signed changes of the operators in state.
func operatorChain(state *fsm.View) (chain []api.GovernRecord) {
	for record := range state.OperatorChanges(2) { // the first set is not a change
		link := api.GovernRecord{Number: record.Number, Open: record.Open}
		for _, a := range record.Approvals {
			link.Approvals = append(link.Approvals, api.Approval{Operator: a.Operator.String(), Signature: a.Signature})
		}
		chain = append(chain, link)
	}
	return chain
}

// addSurvivors adds the members that stay, and returns what the new nodes must be checked against.
func (r *restorer) addSurvivors(ctx context.Context) (targetCluster, error) {
	cluster, _ := r.evidence.Merged.Cluster()
	target := targetCluster{
		requireAudit: cluster.Policy.RequireAudit, clockOffsets: map[string]time.Duration{},
		usesHostLog: r.host != nil, acceptsEitherLog: len(r.evidence.Survivors) == 0,
	}
	for _, s := range r.evidence.Survivors {
		st, err := r.Client.ClusterStatus(client.WithMember(ctx, s.Endpoint))
		if err != nil {
			return target, fmt.Errorf("member %s: %w", s.Name, err)
		}
		target.peers, target.clockOffsets[s.Name] = append(target.peers, st.Node.Address), time.Until(st.Node.Time)

		device := cmp.Or(s.Report.Device, &api.DeviceDetails{}).Device
		device.Node, device.Name = s.ID, s.Name
		r.devices = append(r.devices, device)
		r.members = append(r.members,
			plandoc.Member{Endpoint: s.Endpoint, Joins: s.Joins, DeviceKind: device.Kind, DeviceSerial: device.Serial})
		id, err := parseNodeID(s.ID)
		if err != nil {
			return target, err
		}
		log := s.Report.Log
		r.nodes = append(r.nodes,
			fsm.RestoreNode{ID: id, Public: s.Report.Public, Joins: s.Joins, LogIndex: log.Index, LogTerm: log.Term})
		if s.Joins {
			r.joining = append(r.joining,
				fsm.NewMember{ID: id, Name: s.Name, Public: s.Report.Public, Addr: st.Node.Address})
		}
	}
	return target, nil
}

func parseNodeID(text string) (dkek.NodeID, error) {
	id, err := trust.ParseClusterID(text) // the two have the same format
	if err != nil {
		return dkek.NodeID{}, fmt.Errorf("invalid node ID %.40q", text)
	}
	return dkek.NodeID(id), nil
}

// addNewNodes checks the prepared nodes, and adds them.
func (r *restorer) addNewNodes(ctx context.Context, target targetCluster) error {
	// An unfinished restore may have switched some of the nodes, and have listed the others as members.
	codes := slices.DeleteFunc(slices.Clone(r.codes), func(c nodecode.Code) bool { return r.isSurvivor(c.ID.String()) })
	states, err := r.checkCanJoin(ctx, target, codes)
	if err != nil {
		return err
	}
	for _, code := range codes {
		state := states[code.Name]
		if state.Member || fsm.FingerprintOf(state.Public) != code.Fingerprint {
			return session.Invalidf("node %s is already a member, or runs an older release: "+
				"pass only the codes of blank nodes", code.Name)
		}
		r.addBlankNode(code, state)
		r.host = cmp.Or(r.host, state.HostLog)
	}
	return nil
}

// addBlankNode adds a node that joins with a blank device.
func (r *restorer) addBlankNode(code nodecode.Code, state api.SetupState) {
	r.members = append(r.members, joiningMember(code))
	r.devices = append(r.devices, api.Device{
		Node: code.ID.String(), Name: code.Name, State: string(hsm.Blank),
		Types: state.Types, BlobKinds: state.BlobKinds,
	})
	r.nodes = append(r.nodes, fsm.RestoreNode{ID: code.ID, Public: state.Public, Joins: true})
	if _, isListed := r.evidence.Merged.Member(code.ID); !isListed {
		r.joining = append(r.joining,
			fsm.NewMember{ID: code.ID, Name: code.Name, Public: state.Public, Addr: code.Address})
	}
}

// addLostMembers adds the members that are given up, and compares them with those that the request names.
func (r *restorer) addLostMembers() error {
	if r.NewCluster != nil {
		return r.checkOnlyKeysAreLost()
	}
	gone := plan.MemberEndpoints(r.evidence.Lost)
	for m := range r.evidence.Merged.RemovedMembers() {
		gone = append(gone, api.Endpoint{ID: m.ID.String(), Name: m.Name})
	}
	for _, name := range r.Options.Lost {
		if strings.Contains(name, "@") {
			continue // a key version: see [restore.Options]
		}
		if !slices.ContainsFunc(gone, func(m api.Endpoint) bool { return m.Name == name || m.ID == name }) {
			return session.Invalidf("cannot give up %.80q: it responds, or is not a member", name)
		}
	}
	var unnamed []api.Endpoint
	for i, m := range r.evidence.Lost {
		if _, err := parseNodeID(m.ID); err != nil {
			return err
		}
		if !m.Stolen && !r.isGivenUp(m.Endpoint) {
			unnamed = append(unnamed, m.Endpoint)
		}
		// The base may list a member, and the cluster file its successor. A plan must distinguish their names.
		if slices.ContainsFunc(r.evidence.Lost[:i], func(other plandoc.Member) bool { return other.Name == m.Name }) {
			m.Name = fmt.Sprintf("%.50s-%.8s", m.Name, m.ID)
		}
		r.members = append(r.members, m)
	}
	if len(unnamed) > 0 && !r.Options.Reviewed {
		return session.NewBlocked(session.GuardObstacle, "start those members, or name each with --lost",
			errors.New("the restore would give up members that do not respond: "+describe.MemberNames(unnamed)))
	}
	return nil
}

// draftRestore returns the whole plan for the author's choice. r.collectEvidence must have succeeded.
func (r *restorer) draftRestore(ctx context.Context, choice authorChoice) (d engine.Draft, err error) {
	d = engine.Draft{
		Intention: restoreIntention, Reason: choice.reason, NotLost: r.NotLost, Lifetime: r.Expires, Members: r.members,
	}
	evidence := r.evidence
	if d.Restore, err = r.computeRestore(evidence, choice); err != nil {
		return d, err
	}
	var reshare *plan.Reshare
	canProvision := r.hasEnoughShares(d.Restore.State) || r.DKEK != nil || choice.source != nil
	switch {
	case canProvision:
		if reshare, err = r.draftReshare(ctx, d.Restore.State, choice.source); err != nil {
			return d, err
		}
	case r.NewCluster != nil:
		return d, session.NewBlocked(session.GuardEscrow, "specify your escrow file with --escrow",
			errors.New("a new cluster requires the DKEK from escrow files or share files"))
	case r.Options.AcceptLoss:
		warning := tooFewShares + ", so no device can be provisioned: " + hints.For(cause.RestoreWithoutShares)
		d.Restore.Lines = append(d.Restore.Lines, review.WarningLines([]string{warning})...)
	default:
		return d, session.NewBlocked(session.GuardEscrow,
			"specify your escrow file with --escrow, or start more members; "+
				"with --accept-loss, the keys work only in the devices that have them", errors.New(tooFewShares))
	}
	if reshare != nil && reshare.From != nil {
		// After an unfinished rekey, keys depend on two DKEKs. The files supply one, which must become the only one.
		if kcv, _ := dkek.ParseKCV(reshare.From.KCV); kcv != evidence.KCV || d.Restore.State.NeedsFormer() {
			options := r.Options
			options.EscrowDKEK = kcv
			if evidence, err = restore.Collect(ctx, r.Session, options); err != nil {
				return d, err
			}
			// The nodes are those of the first collection, so one that is now silent would switch to an older state.
			if !slices.Equal(evidence.Heads, r.evidence.Heads) {
				return d, errors.New("the evidence has changed while the restore was being planned: try again")
			}
			if d.Restore, err = r.computeRestore(evidence, choice); err != nil {
				return d, err
			}
		}
	}
	if err := r.checkDevices(d.Restore); err != nil {
		return d, err
	}
	if err := r.checkHostDataKeys(d.Restore); err != nil {
		return d, err
	}

	statement, err := fsm.EncodeRestoreStatement(d.Restore.Statement)
	if err != nil {
		return d, err
	}
	d.Steps = []plan.Terms{&plan.Restore{
		Statement: statement, Heads: evidence.Heads, Hosted: r.host != nil, Absent: r.absent,
		RekeyDue:  choice.isRekeyDue,
		Reinstate: r.Options.Reinstate, Stolen: r.Options.Stolen, BaseMembers: evidence.BaseMembers,
	}}
	// The order is that of a change of members: only files can supply the DKEK before any device is provisioned.
	if reshare != nil && reshare.From != nil {
		d.Steps = append(d.Steps, reshare)
	}
	for _, device := range r.devices {
		if evidence.Sharing != nil && canProvision && device.State == string(hsm.Blank) {
			d.Steps = append(d.Steps, &plan.Provision{Node: device.Node})
		}
	}
	if reshare != nil && reshare.From == nil {
		d.Steps = append(d.Steps, reshare)
	}
	if r.NewCluster != nil {
		if err := r.addNewClusterSteps(&d, reshare.Threshold); err != nil {
			return d, err
		}
	}
	d.Steps = append(d.Steps, &plan.Backup{})
	return d, nil
}

// computeRestore returns the state and the statement that result from evidence and choice.
func (r *restorer) computeRestore(evidence *restore.Result, choice authorChoice) (*engine.LocalRestore, error) {
	var lost, stolen []dkek.NodeID
	for _, m := range r.evidence.Lost {
		id, _ := parseNodeID(m.ID) // addLostMembers has validated the ID
		lost = append(lost, id)
		if m.Stolen {
			stolen = append(stolen, id)
		}
	}
	first := fsm.FirstPosition(choice.time, evidence.Known...)
	state, err := evidence.State(fsm.IncarnationTerms{
		Time: choice.time, Incarnation: first.Incarnation, Index: first.Index,
		Joining: r.joining, Lost: lost, Stolen: stolen, Reason: choice.reason, RekeyDue: choice.isRekeyDue,
		Hosted: r.host != nil, Nonvoters: r.hostNonvoters(),
	})
	if err != nil {
		return nil, err
	}
	size, err := state.Snapshot().WriteTo(io.Discard)
	if err != nil {
		return nil, err
	}
	cluster, _ := state.Cluster()
	statement := &fsm.RestoreStatement{
		Cluster: cluster.ID, Incarnation: first.Incarnation, Index: first.Index, Term: first.Term,
		State: state.ContentHash(), SizeMiB: uint32(size >> 20), Time: choice.time, Expires: choice.expires,
		Nodes: r.nodes, Lost: lost, Stolen: stolen, Reason: choice.reason,
	}
	return &engine.LocalRestore{
		State: state, Statement: statement, Chain: operatorChain(state), Lines: evidence.Review(),
	}, nil
}

// draftReshare returns the step that gives a share to each new node and to each holder that stays. It returns nil if
// exactly those already have their shares. planned is as [authorChoice].source.
func (r *restorer) draftReshare(ctx context.Context, state *fsm.View, planned *plan.Source) (*plan.Reshare, error) {
	sharing, hasDKEK := state.ProvenSharing()
	if !hasDKEK {
		return nil, nil
	}
	remaining := slices.DeleteFunc(slices.Clone(r.members), func(m plandoc.Member) bool { return m.Leaves })
	holders := slices.DeleteFunc(slices.Clone(remaining), func(m plandoc.Member) bool {
		isMember := func(h dkek.Holder) bool { return h.Node.String() == m.ID }
		isNew := m.Joins || clusterfile.ContainsMember(r.Options.Nodes, m.Endpoint)
		return !isNew && !slices.ContainsFunc(sharing.Plan.Holders, isMember)
	})
	if len(holders) == 0 {
		holders = remaining
	}
	reshare := &plan.Reshare{}
	for _, m := range holders {
		reshare.Holders = append(reshare.Holders, m.ID)
	}

	cluster, _ := state.Cluster()
	change := changer{ClusterChange: ClusterChange{Threshold: r.Threshold}}
	change.status.DKEK.Threshold = sharing.Plan.Threshold
	change.status.DKEK.Holders = make([]api.ShareHolder, len(sharing.Plan.Holders)) // only their number matters
	var err error
	if reshare.Threshold, err = change.chooseThreshold(reshare.ShareTerms, cluster.Policy); err != nil {
		return nil, err
	}

	available := r.countShares(&sharing.Plan)
	if !r.hasEnoughShares(state) {
		reshare.From, err = r.chooseSource(ctx, state, holders, planned)
		return reshare, err
	}
	isComplete := available == len(sharing.Plan.Holders) && available == len(holders)
	if isComplete && reshare.Threshold == sharing.Plan.Threshold && cluster.ReshareDue == "" {
		return nil, nil
	}
	return reshare, nil
}

// hasEnoughShares reports whether the survivors can reconstruct every DKEK on which the keys in state depend.
func (r *restorer) hasEnoughShares(state *fsm.View) bool {
	current, hasDKEK := state.ProvenSharing()
	former, _ := state.FormerSharing()
	isFormerLost := state.NeedsFormer() && r.countShares(&former.Plan) < former.Plan.Threshold
	return !hasDKEK || (r.countShares(&current.Plan) >= current.Plan.Threshold && !isFormerLost)
}

// countShares returns how many survivors report a usable share of sharing. The share of a sole node with hardware
// counts, because the steps that need it supply the DKEK from the escrow files. So does that of an absent member, for
// which those steps wait.
func (r *restorer) countShares(sharing *dkek.Plan) (count int) {
	isUsable := func(s api.EvidenceSharing) bool {
		return s.Epoch == sharing.Epoch && s.Attempt == sharing.Attempt && (s.Readable || s.Withheld)
	}
	for _, s := range r.evidence.Survivors {
		if slices.ContainsFunc(s.Report.Sharings, isUsable) {
			count++
		}
	}
	return count + r.countAbsentHolders(sharing)
}

// chooseSource returns the files that supply the DKEK. An approver accepts the author's choice, which the review shows,
// unless their own request specifies the people or the nodes.
func (r *restorer) chooseSource(
	ctx context.Context, state *fsm.View, holders []plandoc.Member, planned *plan.Source,
) (*plan.Source, error) {
	if planned != nil && (r.DKEK == nil || len(r.DKEK.With)+len(r.DKEK.At) == 0) {
		return planned, nil
	}
	// Prefer the DKEK that unwraps all keys. Until they are rewrapped, that is the former one.
	current, _ := state.ProvenSharing()
	kcvs := []string{current.KCV.String()}
	if former, ok := state.FormerSharing(); ok {
		kcvs = append(kcvs, former.KCV.String())
		if state.RekeyCounts().NotRewrapped > 0 {
			slices.Reverse(kcvs)
		}
	}
	// A rehearsal leaves newer files of the same DKEK, which the other people may have deleted.
	restored, _ := r.evidence.Merged.Cluster()
	files, err := r.pickEscrow(ctx, r.DKEK, isOpenRestore, escrowfile.PreferDKEK(kcvs[0]),
		escrowfile.PreferDKEK(kcvs[len(kcvs)-1]), escrowfile.PreferCluster(restored.ID.String()))
	if err != nil {
		return nil, err
	}
	source, err := files.resolve(holders, r.Trust.File.Operators.Operators, kcvs[0])
	if err == nil && !slices.Contains(kcvs, source.KCV) {
		err = session.NewBlocked(session.GuardEscrow,
			"specify another escrow file with --escrow, or a backup from the time of this one with --from",
			fmt.Errorf("the files are for the DKEK %s, but the keys need %s", source.KCV, strings.Join(kcvs, " or ")))
	}
	return source, err
}
