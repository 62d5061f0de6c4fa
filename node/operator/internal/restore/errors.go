package restore

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/causes"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// ErrNoState indicates that there is no evidence from which to restore.
var ErrNoState = errors.New("there is no state to restore: no member has one, and no backup of this cluster was found")

// A hintedError is one of the error types of this file.
type hintedError interface {
	error
	hint() string
}

// withHint attaches the remedy to err, if err has one of the types of this file.
func withHint(err error) error {
	if hinted, ok := errors.AsType[hintedError](err); ok {
		return hints.Wrap(api.OneLine(hinted.hint()), err)
	}
	return err
}

// A MemberError indicates that a member is running, but has not provided its evidence.
type MemberError struct {
	Member api.Endpoint
	Err    error
}

func (e *MemberError) Error() string {
	return fmt.Sprintf("cannot collect the evidence of %s: %v", e.Member.Name, e.Err)
}

func (e *MemberError) Unwrap() error { return e.Err }

func (e *MemberError) hint() string {
	if apiErr, ok := errors.AsType[*api.Error](e.Err); ok && apiErr.Code == api.CodeUnsupported {
		return cmp.Or(apiErr.Hint, hints.Default(apiErr.Code))
	}
	if causes.FromError(e.Err) == api.CauseStarting {
		return "check the log of " + e.Member.Name + ", and try again once it has started; to give it up, stop it"
	}
	return "check that " + e.Member.Name + " runs this release, and try again; to give it up, stop it"
}

// An UnusableError lists the backups that may be newer than all evidence, but are unreadable or do not count.
type UnusableError struct{ Files []UnusableFile }

// An UnusableFile is an entry of an [UnusableError].
type UnusableFile struct {
	Name   string // the path, or a description if Member is set
	Member string // the name of the member that sent it; empty for a file of the user
	Err    error  // the reason, which includes the name
}

func (e *UnusableError) Error() string {
	var reasons []string
	for _, file := range e.Files {
		reasons = append(reasons, api.OneLine(file.Err.Error()))
	}
	return "cannot use evidence that may be the newest: " + strings.Join(reasons, "; ")
}

func (e *UnusableError) hint() string {
	for _, file := range e.Files {
		if file.Member != "" {
			return fmt.Sprintf("if %s is still a rightful member, add --trust %[1]s; "+
				"otherwise move an unusable file out of its backup directory, or stop it", file.Member)
		}
	}
	return "unpack a file that is compressed or encrypted; accept an intact one whose origin you have verified " +
		"with --trust FILE; otherwise move it out of the directory, or omit it"
}

// A MutualRemovalError indicates that signers of the evidence have removed each other.
type MutualRemovalError struct{ Signers []api.Endpoint }

func newMutualRemovalError(candidates []*source, accused keySet) error {
	e := &MutualRemovalError{}
	for _, s := range candidates {
		isListed := slices.ContainsFunc(e.Signers, func(m api.Endpoint) bool { return m.ID == s.signer.ID })
		if accused[keyOf(s.signer)] && !isListed {
			e.Signers = append(e.Signers, s.signer)
		}
	}
	return e
}

func (e *MutualRemovalError) Error() string {
	// A forger chooses its own name, so the ID is shown too.
	describe := func(m api.Endpoint) string { return api.OneLine(m.Name) + " (" + words.ShortID(m.ID) + ")" }
	return "signers of the evidence have removed each other: " + wire.JoinFunc(e.Signers, describe)
}

func (e *MutualRemovalError) hint() string {
	return "specify the member whose evidence must not count with --stolen NAME"
}

// A DivergedError indicates that no state contains all others. The newest state is first.
type DivergedError struct{ Histories []History }

// A History is an entry of a [DivergedError].
type History struct {
	Name        string   // the path of a file, or a phrase for the state of a member
	Differences []string // how the state differs from the newest; empty for that one
}

func newDivergedError(states []state, newest int) error {
	e := &DivergedError{Histories: []History{{Name: states[newest].String()}}}
	for _, s := range slices.Delete(slices.Clone(states), newest, newest+1) {
		history := History{Name: s.String()}
		for _, line := range compareStates(states[newest].view, s.view).lines() {
			history.Differences = append(history.Differences, line.Text)
		}
		e.Histories = append(e.Histories, history)
	}
	return e
}

func (e *DivergedError) Error() string {
	text := "the cluster's history has diverged: compared with " + api.OneLine(e.Histories[0].Name)
	for _, h := range e.Histories[1:] {
		differences := cmp.Or(strings.Join(h.Differences, "; "), "other audit records")
		text += ", " + api.OneLine(h.Name) + " has " + differences
	}
	return text
}

func (e *DivergedError) hint() string {
	return "choose the history to continue with --base FILE or --base MEMBER; " +
		"the keys and the restrictions of the others are merged into it"
}

// A LossError indicates that the restore would lose something, and that [Options.AcceptLoss] is not set.
type LossError struct{ Losses []string }

func (e *LossError) Error() string {
	return "the restore would lose changes: " + api.OneLine(strings.Join(e.Losses, "; "))
}

func (e *LossError) hint() string {
	return "start the other members, or add newer backups with --from; if there are none, add --accept-loss"
}

// An UnconfirmedError indicates that only one member vouches for changes that require a review, and that
// [Options.Reviewed] is not set.
type UnconfirmedError struct {
	Newer, Older string // describe the state that has the changes, and another member's state that does not
	Changes      []string
	Trust        string // the entry of [Options.Trust] that accepts the newer state
}

func (e *UnconfirmedError) Error() string {
	return api.OneLine(fmt.Sprintf("no second member confirms these changes between %s and %s: %s",
		e.Older, e.Newer, strings.Join(e.Changes, "; ")))
}

func (e *UnconfirmedError) hint() string {
	return "review the restore without --yes, or add another member's newer backup with --from; " +
		"if you know that the changes are genuine, add --trust " + e.Trust
}

// An OperatorsError indicates that the restored operators would not follow from those in the cluster file. Its fields
// are the numbers of the two operator sets.
type OperatorsError struct{ Pinned, Restored uint64 }

func (e *OperatorsError) Error() string {
	if e.Restored < e.Pinned {
		return fmt.Sprintf("your cluster file has operator set %d, but the signed changes in the evidence end at set %d",
			e.Pinned, e.Restored)
	}
	return fmt.Sprintf("the operators of the base do not follow from operator set %d of your cluster file", e.Pinned)
}

func (e *OperatorsError) hint() string {
	if e.Restored < e.Pinned {
		return "start a member, or add a backup from after the last change of the operators or the policy with --from; " +
			"if there is none, see docs/repair/restore.md#restore-as-a-new-cluster"
	}
	return "compare your cluster file with those of the other operators; if it is right, the base is forged: " +
		"specify its signer with --stolen NAME"
}

// A SharingError indicates that the members' DKEK shares do not match the base.
type SharingError struct{ Err error }

func (e *SharingError) Error() string { return "cannot select the DKEK shares: " + e.Err.Error() }
func (e *SharingError) Unwrap() error { return e.Err }

func (e *SharingError) hint() string {
	return "start the other members, or use a newer backup as the base; " +
		"specify a member whose shares are not genuine with --stolen NAME"
}

// A DifferenceError explains why the caller and the author of a plan have computed different states. If neither has
// evidence that the other lacks, their options or the responding members differ.
type DifferenceError struct {
	AuthorOnly []Head // the author's states that the caller's evidence does not include
	CallerOnly []Head // the caller's states that the author has not used, and that may be newer than the author's
}

func (e *DifferenceError) Error() string {
	describe := func(h Head) string { return fmt.Sprintf("%s (entry %d)", words.Time(h.Time), h.Index) }
	var reasons []string
	if len(e.AuthorOnly) > 0 {
		reasons = append(reasons, "the author has evidence that you lack, of "+wire.JoinFunc(e.AuthorOnly, describe))
	}
	if len(e.CallerOnly) > 0 {
		reasons = append(reasons, "you have evidence that the author lacks, of "+wire.JoinFunc(e.CallerOnly, describe))
	}
	return "you and the plan's author have computed different states: " +
		cmp.Or(strings.Join(reasons, "; "), "the backups agree, but the options or the responding members do not")
}

func (e *DifferenceError) hint() string {
	switch {
	case len(e.CallerOnly) > 0:
		return "give your backups to the author, who must cancel the plan and repeat the command with all backups"
	case len(e.AuthorOnly) > 0:
		return "get the author's backups, and add them with --from"
	}
	return "use the author's options, and check that you reach the same members"
}
