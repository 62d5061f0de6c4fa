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

// This file contains the last steps of both a recovery and a restore. The [fsm.Recover] command cannot
// be committed through Raft, because there is no quorum. It is applied to a state in memory instead,
// and the result becomes the first snapshot of a new Raft log.
//
// The statement is the part of the recovery plan that the operators signed. It specifies the incarnation,
// index and term at which the new log begins.

// applyRecoverCommand applies the Recover command body to machine, at statement.Index. statement
// must be the decoded and verified form of body.Statement. Nothing is written to disk, so a refusal by
// the state machine leaves the node as it was.
func (s *StoppedNode) applyRecoverCommand(
	machine *fsm.Machine, statement *fsm.RecoverStatement, body *fsm.Recover,
) error {
	planner, ok := machine.State().Member(statement.Node) // the member that made the recovery plan
	if !ok {
		return fmt.Errorf("node %v, which created the plan, is not a member in the state being recovered or restored: "+
			"create a new plan on a node that is",
			statement.Node)
	}

	// In a restore, several members apply this command independently and must arrive at the same state.
	// The header, including its 16-byte request ID, is therefore derived from the statement.
	hash := sha256.Sum256(body.Statement)
	encoded, err := fsm.Encode(fsm.Command{
		Header: fsm.Header{
			Request: fsm.RequestID(hash[:16]),
			Time:    statement.Time,
			Actor:   fsm.Actor{Who: planner.Fingerprint, Node: planner.ID},
		},
		Body: body,
	})
	if err != nil {
		return err
	}
	result := machine.Apply(statement.Index, encoded)
	// Fatal means that the command could not be processed, and Err that the state machine refused it.
	return errors.Join(result.Fatal, resultErr(result))
}

// resultErr returns result.Err as an error. The field is a pointer, so a direct conversion would turn
// nil into a non-nil error.
func resultErr(result fsm.Result) error {
	if result.Err == nil {
		return nil
	}
	return result.Err
}

// replaceLog replaces this node's Raft log with a new one that consists of a snapshot of view, at the
// index and term that statement specifies. The members in view become Raft's configuration. On disk,
// the old log is preserved in a directory next to the new one.
func (s *StoppedNode) replaceLog(view *fsm.View, statement *fsm.RecoverStatement) error {
	err := s.offlineLog().Replace(replog.InitialSnapshot{
		Position: replog.Position{Incarnation: statement.Incarnation, Index: statement.Index},
		Term:     statement.Term,
		Members:  raftConfiguration(view),
		State:    view.Snapshot(),
	})
	if err != nil {
		return err
	}
	return s.writeIndexAndMembers(view, statement)
}

// writeIndexAndMembers updates two files that are stored outside the log but must agree with it:
//
//   - The applied index file records how far the node has applied its log. A starting node compares it
//     with the log, to detect that the log was lost or replaced by an older copy.
//   - The member list tells a starting node who its peers are, until its state has caught up.
func (s *StoppedNode) writeIndexAndMembers(view *fsm.View, statement *fsm.RecoverStatement) error {
	position := replog.Position{Incarnation: statement.Incarnation, Index: statement.Index}
	if err := s.offlineLog().WriteAppliedIndex(position); err != nil {
		return err
	}
	return s.Members.Directory.SaveMemberList(members.MemberListOf(view))
}

// raftConfiguration returns a Raft configuration that consists of the members in view.
func raftConfiguration(view *fsm.View) raft.Configuration {
	var configuration raft.Configuration
	for m := range view.Members() {
		suffrage := raft.Nonvoter
		if m.Voter {
			suffrage = raft.Voter
		}
		configuration.Servers = append(configuration.Servers, raft.Server{
			ID:       raft.ServerID(m.ID.String()),
			Address:  raft.ServerAddress(m.Addr),
			Suffrage: suffrage,
		})
	}
	return configuration
}
