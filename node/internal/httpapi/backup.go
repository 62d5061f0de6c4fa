package httpapi

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/backup"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// backupWriteTimeout limits each write of a backup to the connection. The download as a whole has no
// time limit.
const backupWriteTimeout = 30 * time.Second

// serveBackup streams a backup of the latest state. It requires a quorum, because the state of a node in
// a minority could be missing changes that were acknowledged long ago.
//
// A caller can announce in a header that it will call [confirmBackup] after storing the file. The node then
// does not regard the backup as stored until that confirmation arrives.
func serveBackup(ctx context.Context, w http.ResponseWriter, r *request) error {
	if err := r.rejectQuery(); err != nil {
		return err
	}
	view, err := r.viewForBackup(ctx)
	if err != nil {
		return err
	}
	endFetch, err := r.beginFetch(ctx, view) // rate-limits and audits the download of a fetcher client
	if err != nil {
		return err
	}
	defer endFetch()

	willConfirm := r.http.Header.Get(api.HeaderWillConfirm) != ""
	return r.streamBackup(w, 0 /* age of the state */, func(out io.Writer) error {
		return r.server.parts.Backups.Send(out, view, willConfirm)
	})
}

// streamBackup responds with the backup that write produces. If write fails after its first output, streamBackup
// aborts the response with a panic.
func (r *request) streamBackup(w http.ResponseWriter, stateAge float64, write func(io.Writer) error) error {
	r.server.setNodeHeaders(w, stateAge)
	w.Header().Set("Content-Type", api.TypeBackup)
	out := &deadlineWriter{w: w, control: http.NewResponseController(w), headOnly: r.http.Method == http.MethodHead}
	err := write(out)
	switch {
	case err == nil:
		return nil
	case out.started && out.headOnly:
		return nil // the first write for a HEAD request fails by design
	case errors.Is(err, backup.ErrKeyRotating):
		return &api.Error{Code: api.CodeUnavailable, Message: err.Error(),
			Hint: "try again in a moment, or use another node"}
	case !out.started:
		return fmt.Errorf("node: %w", err)
	}
	r.node.Logger().Warn("a backup download was interrupted; the caller must download the backup again",
		"to", r.caller.Name, "reason", err)
	panic(http.ErrAbortHandler) // abort the response, so that the caller can tell that it is incomplete
}

// confirmBackup records that the caller has stored a backup that this node sent. The backup counts as
// off-site unless the caller uses the node's Unix socket, or may run on a member's machine.
func confirmBackup(ctx context.Context, r *request, q *api.BackupConfirmRequest) (api.Ack, error) {
	remoteCaller := r.caller.Name // empty for a backup that stays on this host
	if r.caller.Role == api.Socket {
		remoteCaller = ""
	}
	if !r.server.parts.Backups.Confirm(ctx, q, remoteCaller, r.callerMachine(), r.caller.Fingerprint) {
		return api.Ack{}, &api.Error{Code: api.CodeNotFound,
			Message: "this node is not expecting a confirmation of that backup",
			Hint:    "confirm it at the node that sent it; if that node has restarted since, create another backup"}
	}
	return api.Ack{}, nil
}

// checkBackup reports whether the caller should fetch a new backup, given the digest of its newest one.
// It requires a quorum.
func checkBackup(ctx context.Context, r *request, q *api.BackupCheckRequest) (api.BackupCheck, error) {
	var digest dkek.Hash
	if !local.DecodeID(digest[:], q.Digest) {
		return api.BackupCheck{}, &api.Error{Code: api.CodeBadRequest, Message: "digest must be 64 hexadecimal digits"}
	}
	view, err := r.viewForBackup(ctx)
	if err != nil {
		return api.BackupCheck{}, err
	}
	isStale := r.server.parts.Backups.IsCopyStale(ctx, view, digest, r.caller.Fingerprint, r.callerMachine())
	return api.BackupCheck{Behind: isStale}, nil
}

// callerMachine returns what the request reports about the caller's machine.
func (r *request) callerMachine() backup.Machine {
	header := r.http.Header
	return backup.Machine{IsReported: header.Values(api.HeaderMachine) != nil, Hash: header.Get(api.HeaderMachine)}
}

// backupWarnings warns if the newest backup is unconfirmed or outdated, and if a member's scheduled
// backups are failing or have missing keys. newest is nil if no backup is known.
func (s *Server) backupWarnings(w *warnings, view *fsm.View, newest *api.Backup) {
	w.addIf(api.TopicBackup, newest != nil && newest.Unconfirmed,
		"the newest backup may not exist: the program that downloaded it has not confirmed saving the file. %s",
		hints.For(cause.BackupMayNotExist))
	if newest != nil && len(newest.Lacks) > 0 {
		w.addf(api.TopicBackup, "%s: the newest one (%s) is from before these members joined: %s",
			hints.For(cause.BackupOutdated), newest.At.Format(time.RFC3339), strings.Join(newest.Lacks, ", "))
	}
	if newest != nil && len(newest.Before) > 0 { // Before lists changes since the backup, such as "a rule was changed"
		w.addf(api.TopicBackup, "%s: the newest one (%s) is from before %s", hints.For(cause.BackupOutdated),
			newest.At.Format(time.RFC3339), strings.Join(newest.Before, ", and before "))
	}
	for _, m := range local.SortedMembers(view) {
		missing := s.parts.Backups.MissingKeys(m.ID)
		w.addIf(api.TopicBackup, missing != "", "%s has an older backup with key versions that the cluster does not: "+
			"keep that file, and all old escrow and share files. %s (docs/tasks/backups.md#missing-key-versions)",
			m.Name, missing)
		failure := s.parts.Backups.LastError(m.ID)
		if failure != "" {
			w.addCause(api.TopicBackup, api.CauseBackupFails,
				"scheduled backups are failing on %s, which retries every minute: %s", m.Name, failure)
		}
	}
}

// A deadlineWriter writes a response body, and extends the connection's write deadline before each
// write.
type deadlineWriter struct {
	w       http.ResponseWriter
	control *http.ResponseController
	started bool // whether Write has been called
	// headOnly is set for a HEAD request, and makes Write fail. Otherwise net/http would silently discard
	// the body, and a backup that nobody received would be recorded as the newest one.
	headOnly bool
}

func (d *deadlineWriter) Write(content []byte) (int, error) {
	d.started = true
	if d.headOnly {
		return 0, http.ErrBodyNotAllowed
	}
	// If the deadline cannot be set, the server's own timeout applies.
	_ = d.control.SetWriteDeadline(time.Now().Add(backupWriteTimeout))
	return d.w.Write(content)
}
