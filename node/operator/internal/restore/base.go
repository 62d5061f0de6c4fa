package restore

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

// A state is a source whose content is in memory.
type state struct {
	*source
	view *fsm.View
}

func viewsOf(states []state) (views []*fsm.View) {
	for _, s := range states {
		views = append(views, s.view)
	}
	return views
}

// resolveBase sets c.namedBase to the source that [Options.Base] names, if any. A file takes precedence over a member.
func (c *collector) resolveBase() (err error) {
	name := c.options.Base
	if name == "" {
		return nil
	}
	if _, err = os.Lstat(name); err == nil {
		c.namedBase, err = c.addFile(name)
		return err
	}
	for _, r := range c.responses {
		if r.log != nil && (r.Name == name || r.ID == name) {
			c.namedBase = r.log
			return nil
		}
	}
	return session.Invalidf("the base %q must be a backup file, or a member that responds with a state", name)
}

// IsBase reports whether name, a value of [Options.Base], denotes the base of a [Result] with these Heads and
// BaseMembers. A file takes precedence over a member.
func IsBase(name string, heads []Head, baseMembers []string) bool {
	if _, err := os.Lstat(name); err != nil {
		return slices.Contains(baseMembers, name)
	}
	header := peekStatement(name)
	return len(heads) > 0 && heads[0].Position == Position{header.Incarnation, header.Index}
}

// loadUncontained calls found for each of sources that no state in *retained contains. found may add to *retained.
// sources must be sorted newest first.
//
// It loads one state at a time, and only the newest of each signer's history. The signer's earlier states are
// recognised by their audit heads. That shortcut does not apply across signers: a forger can copy an audit chain, and
// would then hide the honest members' keys.
func (c *collector) loadUncontained(
	ctx context.Context, sources []*source, retained *[]state, found func(state),
) error {
	for sources = slices.Clone(sources); len(sources) > 0; {
		next := sources[0]
		view, err := c.load(ctx, next)
		if err != nil {
			return err
		}
		if !slices.ContainsFunc(*retained, func(s state) bool { return s.view.Contains(view) }) {
			found(state{next, view})
		}

		signers := keySet{}
		for _, s := range sources {
			if s.statement.Hash == next.statement.Hash { // unlike the digest, this hash resists collisions
				signers[keyOf(s.signer)] = true
			}
		}
		sources = slices.DeleteFunc(sources[1:], func(s *source) bool {
			return signers[keyOf(s.signer)] && hasAuditHead(view, s.head)
		})
	}
	return nil
}

// hasAuditHead reports whether view retains the audit record with which the history of head ends.
func hasAuditHead(view *fsm.View, head Head) bool {
	for record := range view.Audit(head.AuditSeq) {
		return record.Seq == head.AuditSeq && record.Hash.String() == head.AuditHash
	}
	return false
}

// selectStates returns the base, followed by the states that count and that neither the base nor each other contain.
func (c *collector) selectStates(ctx context.Context) ([]state, error) {
	var states []state
	if c.namedBase != nil {
		if !c.namedBase.counts {
			return nil, &UnusableError{Files: []UnusableFile{c.describeUncounted(c.namedBase)}}
		}
		view, err := c.load(ctx, c.namedBase)
		if err != nil {
			return nil, err
		}
		states = append(states, state{c.namedBase, view})
	}
	err := c.loadUncontained(ctx, c.countingSources(), &states, func(s state) { states = append(states, s) })
	if err != nil {
		return nil, err
	}
	if err := c.checkSkippedSources(ctx, states); err != nil {
		return nil, err
	}
	if len(states) == 0 {
		return nil, hints.Wrap("specify the backups with --from", ErrNoState)
	}
	if c.namedBase != nil {
		return states, nil
	}

	base, err := fsm.ChooseBase(viewsOf(states))
	if diverged, ok := errors.AsType[*fsm.DivergedError](err); ok {
		return nil, newDivergedError(states, diverged.Newest)
	} else if err != nil {
		return nil, err
	}
	return states[base : base+1], nil
}

// checkSkippedSources returns an [UnusableError] if a source that does not count, or is unreadable, may have something
// that states do not. The sources of stolen members are only reported, since the user has already decided about them.
func (c *collector) checkSkippedSources(ctx context.Context, states []state) error {
	var unusable []UnusableFile
	uncounted := slices.DeleteFunc(slices.Clone(c.sources), func(s *source) bool { return s.counts })
	err := c.loadUncontained(ctx, uncounted, &states, func(s state) {
		if c.stolen[s.signer.ID] {
			c.warn(labelIgnored, "%v: its signer is stolen, so the changes that only it has are lost", s.source)
		} else {
			unusable = append(unusable, c.describeUncounted(s.source))
		}
	})
	if err != nil {
		return err
	}

	var older []string
	for _, s := range c.unreadable {
		if c.isKnownToBeOlder(s.statement, states) {
			older = append(older, s.name)
		} else {
			unusable = append(unusable, UnusableFile{Name: s.name, Member: s.sender, Err: s.readErr})
		}
	}
	if len(unusable) > 0 {
		return &UnusableError{Files: unusable}
	}
	if len(older) > 0 {
		c.note(labelIgnored, "%s", countAndList(older, "older, unreadable backup"))
	}
	return nil
}

// isKnownToBeOlder reports whether the header of an unreadable backup shows that the file has nothing new. The position
// alone does not: the file may be from a diverged history, or the damage may be in that field.
func (c *collector) isKnownToBeOlder(header fsm.BackupStatement, states []state) bool {
	if header == (fsm.BackupStatement{}) {
		return false
	}
	if slices.ContainsFunc(c.countingSources(), func(s *source) bool { return s.statement.Hash == header.Hash }) {
		return true
	}
	return slices.ContainsFunc(states, func(s state) bool {
		isBehind := laterOf(s.head.Position, Position{header.Incarnation, header.Index}) == s.head.Position
		return isBehind && header.Time < s.view.Time()
	})
}

// describeUncounted explains why the intact source s does not count.
func (c *collector) describeUncounted(s *source) UnusableFile {
	if s.statement.Unsigned() {
		return UnusableFile{Name: s.name, Err: fmt.Errorf("%v: %w", s, fsm.ErrUnsignedBackup)}
	}
	reason := "is not an accepted member of your cluster file, and no trusted state lists it"
	if c.stolen[s.signer.ID] {
		reason = "is stolen"
	} else if remover := findRemover(c.countingSources(), keyOf(s.signer)); remover != nil {
		reason = "was removed, or has replaced that key, according to " + remover.name
	}
	return UnusableFile{Name: s.name, Member: s.sender, Err: fmt.Errorf("%v: the signer %s", s, reason)}
}
