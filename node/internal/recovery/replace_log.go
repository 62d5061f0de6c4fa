package recovery

import (
	"crypto/sha256"
	"errors"
	"fmt"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/members"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// applyRecoverCommand applies a recovery to a state in memory, which may refuse it: nothing on disk has
// changed yet. The operators' signatures were checked before.
func (s *StoppedNode) applyRecoverCommand(machine *fsm.Machine, statement *fsm.RecoverStatement, body *fsm.Recover) error {
	by, ok := machine.State().Member(statement.Node)
	if !ok {
		return fmt.Errorf("node %v, which the operators named, is no member in that state", statement.Node)
	}
	hash := sha256.Sum256(body.Statement) // the same at every node that carries this statement out
	encoded, err := fsm.Encode(fsm.Command{
		Header: fsm.Header{Request: fsm.RequestID(hash[:16]), Time: statement.Time, Actor: fsm.Actor{Who: by.Fingerprint, Node: by.ID}}, Body: body,
	})
	if err != nil {
		return err
	}
	result := machine.Apply(statement.Index, encoded)
	return errors.Join(result.Fatal, resultErr(result))
}

// resultErr is a result's refusal as an error that is nil where there is none.
func resultErr(result fsm.Result) error {
	if result.Err == nil {
		return nil
	}
	return result.Err
}

// replaceLog makes a state the beginning of this node's log: a snapshot at the statement's
// index and term, with the state's members as Raft's configuration. The former log is kept next
// to the new one.
func (s *StoppedNode) replaceLog(view *fsm.View, statement *fsm.RecoverStatement) error {
	err := s.offlineLog().Replace(replog.InitialSnapshot{
		Position: replog.Position{Incarnation: statement.Incarnation, Index: statement.Index},
		Term:     statement.Term, Members: raftConfiguration(view), State: view.Snapshot(),
	})
	if err != nil {
		return err
	}
	return s.writeIndexAndMembers(view, statement)
}

// writeIndexAndMembers writes the files next to the stores that must match them: the mark and the
// members.
func (s *StoppedNode) writeIndexAndMembers(view *fsm.View, statement *fsm.RecoverStatement) error {
	if err := s.offlineLog().WriteAppliedIndex(replog.Position{Incarnation: statement.Incarnation, Index: statement.Index}); err != nil {
		return err
	}
	return s.Members.Directory.SaveMemberList(members.MemberListOf(view))
}

// raftConfiguration is Raft's configuration for the members of a state.
func raftConfiguration(view *fsm.View) raft.Configuration {
	var configuration raft.Configuration
	for m := range view.Members() {
		suffrage := raft.Nonvoter
		if m.Voter {
			suffrage = raft.Voter
		}
		configuration.Servers = append(configuration.Servers,
			raft.Server{ID: raft.ServerID(m.ID.String()), Address: raft.ServerAddress(m.Addr), Suffrage: suffrage})
	}
	return configuration
}
