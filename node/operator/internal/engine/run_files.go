package engine

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"filippo.io/age"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/causes"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/escrowfile"
	"github.com/keycustodian/keycustodian/node/operator/internal/localfile"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
)

// This file handles the steps that write or read the operators' files: escrows, backups, and imports of the DKEK.
//
// Each operator follows a plan in their own process, and "the caller" is the operator of this process. A runner
// implements one kind of step with these methods:
//
//   - do starts the step. Only the process of the plan's author calls it.
//   - participate, if present, is called repeatedly by every process while it waits for the step.
//   - done checks the step's result at one member.

// ownerCollectTimeout is how long the author waits for an approver to collect their own escrow file.
const ownerCollectTimeout = 30 * time.Second

// escrowRunner deals shares of the DKEK to people as encrypted files. One member, the writer, produces the files, and
// the operators' programs collect them from it: they download each file, store it, and confirm that to the cluster.
type escrowRunner struct {
	*plan.Escrow
	openedID     string    // the ceremony that this process has opened
	collectingID string    // the ceremony to which approvedAt and collected apply
	approvedAt   time.Time // when this process first saw that ceremony approved
	collected    []string  // the people whose files are known to be collected
}

func (s *escrowRunner) do(ctx context.Context, r *Run, step *plan.Step) (api.Ceremony, error) {
	if err := localfile.CheckDir(cmp.Or(r.options.Folder, ".")); err != nil {
		return api.Ceremony{}, err
	}
	q := s.Request()
	q.CeremonyTerms = r.termsFor(step)
	// At command version 14, the step's marker allows the collection, and approvers that run 0.8.0 refuse the field.
	q.AllowCollection = r.hasPlainReasons
	c, err := r.verbsFor(step).Escrow(ctx, q)
	s.openedID = c.ID
	return c, err
}

// done reports whether the cluster's current escrow has the step's terms. It also compares the caller's files with the
// sharing that the member has recorded, because a malicious writer could fabricate the files.
func (s *escrowRunner) done(ctx context.Context, v *memberView, step *plan.Step) (bool, error) {
	status, err := v.status(ctx)
	if err != nil || status.DKEK.Escrow == nil {
		return false, err
	}
	c, req, err := s.fetchCeremony(ctx, v.Engine, status.DKEK.Escrow.Ceremony)
	// Doc.KCV identifies the DKEK from before the plan. AfterNewDKEK means that an earlier step creates a new one.
	if req == nil || (step.AfterNewDKEK && req.Source.KCV.String() == step.Plan.Doc.KCV) {
		return false, err // the escrow could not be read, has other terms, or is of the former DKEK
	}
	for _, p := range s.People {
		path, _, file := localfile.FindEscrowFile(v.options.Folder, req, p.Name)
		if file != nil && causes.EscrowSharingHash(c) != file.SharingHash().String() {
			return false, hints.Wrap("do not rely on this escrow: tell the other operators",
				fmt.Errorf("%s does not match the escrow that the cluster has recorded, and may be forged", path))
		}
	}
	return true, nil
}

// fetchCeremony returns a ceremony and its parsed request. The request is nil unless the ceremony is an escrow with the
// terms of this step. An unknown ID is not an error.
func (s *escrowRunner) fetchCeremony(
	ctx context.Context, e *Engine, id string,
) (api.Ceremony, *fsm.CeremonyRequest, error) {
	c, err := e.Client.CeremonyShow(ctx, api.CeremonyQuery{ID: id})
	if errors.Is(err, &api.Error{Code: api.CodeNotFound}) {
		return c, nil, nil
	} else if err != nil {
		return c, nil, err
	}
	req, err := fsm.ParseCeremonyRequest(c.Open)
	isRequestedEscrow := err == nil && req.Ceremony.String() == id && req.Escrow != nil
	if !isRequestedEscrow || verify.Escrow(req.Escrow, s.Request()) != nil {
		return c, nil, err
	}
	return c, req, nil
}

// participate collects the caller's own file. The author also collects the files that their owners do not collect.
func (s *escrowRunner) participate(ctx context.Context, r *Run, step *plan.Step) error {
	// The author knows the ceremony's ID from do. An approver finds it in their local journal of signed ceremonies.
	signed, err := r.readSignedStep(step)
	id := cmp.Or(s.openedID, signed.Ceremony)
	storesNothing := r.options.Folder == "" && !r.isAuthor()
	if err != nil || id == "" || storesNothing {
		return err
	}
	c, req, err := s.fetchCeremony(ctx, r.Engine, id)
	self := reportOf(r.reports(), r.ownFingerprint).Name // the caller's name, from their progress report
	switch {
	case req == nil:
		return err
	case c.State == api.CeremonyDone && !slices.Contains(s.collected, self):
		if err := r.checkOwnEscrow(ctx, req, self); err != nil { // an earlier run may have stopped at this check
			return err
		}
		s.collected = append(s.collected, self)
	case c.State == api.CeremonyApproved && (r.isAuthor() || r.hasSigned(c)):
		return s.collectDue(ctx, r, c, req, self)
	}
	return nil
}

// collectDue collects the files of an approved ceremony for which the caller, whose name is self, is now responsible.
func (s *escrowRunner) collectDue(
	ctx context.Context, r *Run, c api.Ceremony, req *fsm.CeremonyRequest, self string,
) error {
	if id := req.Ceremony.String(); s.collectingID != id {
		s.collectingID, s.approvedAt, s.collected = id, time.Now(), nil
	}
	for _, p := range s.People {
		own := p.Name == self
		// An owner who has approved is probably following the plan, and gets time to collect their own file.
		ownerApproved := slices.ContainsFunc(c.Approvals, func(a api.Approval) bool { return a.Name == p.Name })
		leftToAuthor := r.isAuthor() && (!ownerApproved || time.Since(s.approvedAt) > ownerCollectTimeout)
		if slices.Contains(s.collected, p.Name) || (!own && !leftToAuthor) {
			continue
		}
		switch err := s.collect(ctx, r, req, p.Name, own); {
		case errors.Is(err, &api.Error{Code: api.CodeWrongState}):
			return nil // the dealers are not ready, or the ceremony has just ended
		case err != nil && !errors.Is(err, &api.Error{Code: api.CodeExists}): // CodeExists means already collected
			return err
		}
		s.collected = append(s.collected, p.Name)
	}
	return nil
}

// collect stores a person's file, and only then confirms the collection to the cluster. If the file is the caller's own
// and their escrow keys are available, it also verifies the file before confirming.
func (s *escrowRunner) collect(ctx context.Context, r *Run, req *fsm.CeremonyRequest, name string, own bool) error {
	writer, _ := r.plan.Member(s.Writer)
	ctx = client.WithMember(ctx, writer.Endpoint)
	q := api.EscrowCollectRequest{
		EscrowFileRequest: api.EscrowFileRequest{Ceremony: req.Ceremony.String(), Person: name},
	}
	path, content, file := localfile.FindEscrowFile(r.options.Folder, req, name)
	if file == nil {
		response, err := r.Client.EscrowCollect(ctx, q)
		if err != nil {
			return err
		}
		content = response.File
		if path, err = localfile.SaveEscrowFile(req, name, r.options.Folder, content); err != nil {
			return err
		}
	}
	advice := hints.For(cause.EscrowForOther, name, words.ShellQuote(filepath.Base(path)))
	if own && r.options.EscrowKeys != nil {
		if err := r.checkOwnEscrow(ctx, req, name); err != nil {
			return err
		}
		advice = "checked with your escrow key"
	} else if own {
		advice = uncheckedAdvice(path, name)
	}
	hash := sha256.Sum256(content)
	q.SHA256 = hash[:] // with the hash, the same request confirms that the file is stored
	_, err := r.Client.EscrowCollect(ctx, q)
	if err == nil || errors.Is(err, &api.Error{Code: api.CodeExists}) {
		r.Infof("wrote %s: %s", path, advice)
	}
	return err
}

// uncheckedAdvice tells the owner of an escrow file that it has not been verified, and how to verify it.
func uncheckedAdvice(path, name string) string {
	return "NOT checked, because your escrow key was not found: " +
		hints.For(cause.EscrowKeyNotFound, words.ShellQuote(path), name)
}

// checkOwnRecipient rejects a plan that encrypts the caller's share to a key other than their escrow keys, if they have
// supplied any. Verifying the file would detect this too late, because the author may have fetched the file by then.
func (r *Run) checkOwnRecipient(ctx context.Context) error {
	self := reportOf(r.reports(), r.ownFingerprint).Name
	for _, step := range r.plan.Steps[r.nextStep:] {
		s, ok := step.Terms.(*plan.Escrow)
		if !ok || r.options.EscrowKeys == nil {
			continue
		}
		for _, p := range s.People {
			if p.Name != self {
				continue
			}
			matches := func(k *age.X25519Identity) bool { return k.Recipient().String() == p.Recipient }
			if keys, err := r.options.EscrowKeys(ctx); err != nil {
				return err
			} else if !slices.ContainsFunc(keys, matches) {
				return cause.EscrowRecipientWrong.New(
					"the plan encrypts the share of %s to %s, which is not your escrow key", self, p.Recipient)
			}
		}
	}
	return nil
}

// checkOwnEscrow verifies the caller's escrow file if both the file and their escrow keys are available. Otherwise it
// advises the caller to get the file from the author, or to fetch the key.
func (r *Run) checkOwnEscrow(ctx context.Context, req *fsm.CeremonyRequest, name string) (err error) {
	path, content, file := localfile.FindEscrowFile(r.options.Folder, req, name)
	if _, hasShare := req.Escrow.Person(name); hasShare && file == nil {
		r.noteAuthorHasEscrowFile()
	} else if hasShare && r.options.EscrowKeys != nil {
		_, err = localfile.EscrowFile{Name: path, Content: content, Identities: r.options.EscrowKeys}.Verify(ctx)
	} else if hasShare {
		r.Notef("%s: %s", path, uncheckedAdvice(path, name))
	}
	return err
}

// noteMissedEscrow tells the caller who has their file, if the completed step is an escrow that others approved before
// the caller could. Nodes send files only to the operators who signed the ceremony, so the author has collected it.
func (r *Run) noteMissedEscrow(step *plan.Step) {
	s, ok := step.Terms.(*plan.Escrow)
	if !ok || r.isAuthor() {
		return
	}
	self := reportOf(r.reports(), r.ownFingerprint).Name
	hasShare := slices.ContainsFunc(s.People, func(p api.EscrowPerson) bool { return p.Name == self })
	if signed, err := r.readSignedStep(step); err == nil && signed.Ceremony == "" && hasShare {
		r.noteAuthorHasEscrowFile()
	}
}

func (r *Run) noteAuthorHasEscrowFile() {
	r.Notef("%s", hints.For(cause.EscrowWithAuthor, r.plan.Author))
}

// promptForFiles prints how to enter the share files or escrow files from which a step obtains the DKEK. It does so
// once for each ceremony, when the nodes are waiting for the files. It first sends the caller's share, if requested.
func (r *Run) promptForFiles(ctx context.Context, step *plan.Step) error {
	source := plan.StepSource(step)
	if source == nil {
		return nil
	}
	isNotOperator := func(name string) bool {
		return !slices.ContainsFunc(step.Operators.Operators, func(o fsm.Operator) bool { return o.Name == name })
	}
	list, err := r.Client.CeremonyList(ctx, api.CeremonyListQuery{Open: true, Limit: api.MaxPage})
	for _, c := range list.Ceremonies {
		if c.State == api.CeremonyApproved && r.plan.StepForListed(c) == step && c.ID != r.promptedCeremony {
			sent, err := r.sendShareIfRequested(ctx, step, c.ID)
			if errors.As(err, new(plan.WaitingError)) {
				return nil // the receiving node may lag behind, so the next call tries again
			} else if err != nil {
				return err
			}
			r.promptedCeremony = c.ID
			r.Infof("the nodes are waiting for the escrow or share files of the DKEK %s; leave this command running",
				source.KCV)
			r.printOtherShareHolders(source, c.ID)
			if sent && !slices.ContainsFunc(source.People, isNotOperator) {
				continue // every other owner is an operator, whose own program prints the commands if necessary
			}
			status, _ := r.Client.ClusterStatus(ctx) // without a status, assume the packaged service
			socket := hints.SocketPath(status.Node.Embedded)
			fileNames, withNewKeys := r.findEscrowFiles(source.Sharing)
			for _, line := range source.Commands(step, socket, fileNames, withNewKeys) {
				r.Infof("%s", line)
			}
			if source.Sharing != "" {
				r.Infof("%s", hints.For(cause.EscrowOfSharing, source.Sharing))
			}
			if !r.options.SendShare && canSendShares(step) && len(source.People) == len(source.At) {
				r.Infof("an operator can instead send their share from their own machine, " +
					"by repeating their command with --send-share, and with --identity KEYFILE for the escrow key")
			}
		}
	}
	return err
}

// printOtherShareHolders prints whose escrow shares the approved ceremony requires besides the caller's, and how to
// proceed without those people. Cancelling the plan is not enough, because that leaves an approved ceremony open.
func (r *Run) printOtherShareHolders(source *plan.Source, ceremony string) {
	self := reportOf(r.reports(), r.ownFingerprint).Name
	others := slices.DeleteFunc(slices.Clone(source.People), func(name string) bool { return name == self })
	if len(others) > 0 {
		r.Infof("this step waits for the escrow share of %s; %s", strings.Join(others, " and of "),
			hints.For(cause.EscrowShareAwaited, r.plan.ID, ceremony))
	}
}

// findEscrowFiles returns, by person, the names of the caller's files of the escrow with this sharing. It also returns
// the people of that escrow for whom the plan's new escrow has another key.
func (r *Run) findEscrowFiles(sharing string) (names map[string]string, withNewKeys []string) {
	names = map[string]string{}
	oldRecipients := map[string]string{}
	files, _ := escrowfile.List(cmp.Or(r.EscrowDir, r.options.Folder))
	for _, f := range files {
		if f.SharingHash().String() == sharing {
			names[f.PersonName] = filepath.Base(f.Path)
			for _, p := range f.People {
				oldRecipients[p.Name] = p.Recipient
			}
		}
	}
	if next := plan.FindTerms[*plan.Escrow](r.plan.Steps); next != nil {
		for _, p := range next.People {
			if old, found := oldRecipients[p.Name]; found && old != p.Recipient {
				withNewKeys = append(withNewKeys, p.Name)
			}
		}
	}
	return names, withNewKeys
}

// backupRunner writes a verified backup to the author's directory.
type backupRunner struct{ *plan.Backup }

// done reports whether the file exists. That is sufficient because a backup gets its final name only once verified.
func (*backupRunner) done(_ context.Context, v *memberView, step *plan.Step) (bool, error) {
	return !localfile.IsAbsent(v.backupPath(step)), nil
}

func (*backupRunner) do(ctx context.Context, r *Run, step *plan.Step) (none api.Ceremony, _ error) {
	_, err := localfile.WriteBackup(ctx, r.Session, r.backupPath(step))
	return none, err
}

func (r *Run) backupPath(step *plan.Step) string {
	return filepath.Join(r.options.Folder, step.BackupName())
}
