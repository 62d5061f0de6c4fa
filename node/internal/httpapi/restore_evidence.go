package httpapi

import (
	"context"
	"io"
	"net/http"
	"path/filepath"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

func restoreEvidenceEndpoints() map[string]endpoint {
	return map[string]endpoint{
		api.RestoreEvidence: withoutBody(showEvidence),
		api.RestoreLog:      withRawResponse(serveReplayedLog),
		api.RestoreBackup:   withRawResponse(serveNewestBackup),
	}
}

func showEvidence(ctx context.Context, r *request) (api.Evidence, error) {
	s := r.server
	host := s.describeHostForRestore(ctx) // first, because it catches up with a host's log
	evidence, err := s.survivor.Evidence()
	if err != nil {
		return api.Evidence{}, err
	}
	evidence.Operators, evidence.HostLog = s.pinnedOperators(), host

	file, err := s.parts.Backups.OpenNewestFile()
	if err != nil {
		evidence.BackupError = api.Plain(err.Error())
	}
	if file != nil {
		evidence.BackupFile = filepath.Base(file.Name())
		file.Close()
	}
	if s.survivor.DivergedHostState() != nil {
		evidence.BackupFile = divergedHostStateName
	}

	ctx, cancel := context.WithTimeout(ctx, requestTimeout/4) // a hanging device must not prevent the restore
	defer cancel()
	if details, err := s.deviceDetails(ctx, struct{}{}); err != nil {
		evidence.DeviceError = s.ToAPIError(err).Message
	} else {
		evidence.Device = &details
	}
	return evidence, nil
}

// serveReplayedLog streams the state that results from the node's whole log. That state may include entries that
// were never committed, so it is not recorded as the cluster's newest backup.
func serveReplayedLog(ctx context.Context, w http.ResponseWriter, r *request) error {
	if err := r.rejectQuery(); err != nil {
		return err
	}
	log, err := r.server.survivor.ReplayLog()
	if err != nil {
		return err
	}
	if !log.HasState {
		return &api.Error{Code: api.CodeNotFound, Message: "this node's log yields no state: " + log.Error}
	}
	if err := r.auditEvidence(ctx, log.State.Index()); err != nil {
		return err
	}
	return r.streamBackup(w, r.stateAge(), log.WriteBackup)
}

// serveNewestBackup streams the newest backup that the node has written. The caller verifies it.
func serveNewestBackup(ctx context.Context, w http.ResponseWriter, r *request) error {
	if err := r.rejectQuery(); err != nil {
		return err
	}
	if _, err := r.node.Membership(); err != nil && r.node.HeldErr() == nil {
		return err // the node is still starting, and its audit sinks may not be running yet
	}
	if diverged := r.server.survivor.DivergedHostState(); diverged != nil { // the node writes no backup of it
		if err := r.auditEvidence(ctx, diverged.State.Index()); err != nil {
			return err
		}
		return r.streamBackup(w, r.stateAge(), diverged.WriteBackup)
	}
	file, err := r.server.parts.Backups.OpenNewestFile()
	if file == nil && err == nil {
		return &api.Error{Code: api.CodeNotFound, Message: "this node has written no backup"}
	}
	if file == nil {
		return err
	}
	defer file.Close()
	header, err := fsm.PeekBackup(file)
	if err != nil {
		return err
	}
	if _, err := file.Seek(0, io.SeekStart); err != nil {
		return err
	}
	if err := r.auditEvidence(ctx, header.Index); err != nil {
		return err
	}
	return r.streamBackup(w, r.stateAge(), func(w io.Writer) error {
		_, err := io.Copy(w, file)
		return err
	})
}

// auditEvidence records the download of the state at index, and waits until the required sinks have the record.
//
// As in [request.beginFetch], a failing sink does not prevent the download, and a missing one does. The policy cannot
// be changed without a quorum, but root can configure a sink, or hold the node.
func (r *request) auditEvidence(ctx context.Context, index uint64) error {
	if err := r.node.CheckRequiredSink(); err != nil {
		return err
	}
	auditErr := r.node.RecordOperations(ctx, local.AuditedOperation{Caller: r.asCaller(), BackupIndex: index})
	r.node.Logger().Info("restore: sending a state to an operator", "name", r.caller.Name,
		"fingerprint", r.caller.Fingerprint, "index", index, "audit_pending", auditErr != nil)
	return nil
}
