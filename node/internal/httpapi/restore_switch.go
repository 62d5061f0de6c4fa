package httpapi

import (
	"context"
	"encoding/json"
	"io"
	"net/http"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/recovery"
)

// restoreTimeout limits the time for verifying or writing a restored state, which may have a million keys.
const restoreTimeout = 30 * time.Minute

func restoreSwitchEndpoints() map[string]endpoint {
	return map[string]endpoint{
		api.RestoreStage:  {Request: api.RestoreStageRequest{}, Response: api.RestoreProgress{}, serve: stageRestore},
		api.RestoreSwitch: withBody(switchToRestore),
	}
}

// stageRestore stages the state that follows the request's JSON object. Without a state, it reports the progress.
func stageRestore(_ context.Context, w http.ResponseWriter, r *request) (any, error) {
	var q api.SignedRestore
	var snapshot io.Reader
	var err error
	if r.http.Header.Get("Content-Type") == api.TypeRestore {
		snapshot, err = r.decodeUpload(w, &q)
	} else {
		err = r.decodeInput(w, &q, nil /* plain */)
	}
	if err != nil {
		return nil, err
	}
	request, err := r.restoreRequest(&q)
	if err != nil {
		return nil, err
	}
	if snapshot != nil {
		statement, err := fsm.ParseRestoreStatement(q.Statement) // Stage verifies it before it reads the state
		if err != nil {
			return nil, err
		}
		snapshot = http.MaxBytesReader(w, io.NopCloser(snapshot), (int64(statement.SizeMiB)+1)<<20)
	}
	return r.server.lifecycle.Installer().Stage(request, snapshot)
}

// decodeUpload decodes the JSON object at the start of the body into q, and returns the rest of the body.
func (r *request) decodeUpload(w http.ResponseWriter, q any) (io.Reader, error) {
	if err := r.rejectQuery(); err != nil {
		return nil, err
	}
	var object json.RawMessage
	decoder := json.NewDecoder(io.LimitReader(r.http.Body, api.MaxBody))
	err := decoder.Decode(&object)
	if err == nil {
		err = decodeBody(object, q)
	}
	if err != nil {
		return nil, local.Malformed("invalid request body for %s: %v", r.route.Path, err)
	}
	return deadlineReader{io.MultiReader(decoder.Buffered(), r.http.Body), http.NewResponseController(w)}, nil
}

// A deadlineReader reads a request body that has no time limit as a whole. It extends the connection's deadlines before
// each read. If they cannot be set, the server's own timeouts apply.
type deadlineReader struct {
	body    io.Reader
	control *http.ResponseController
}

func (d deadlineReader) Read(p []byte) (int, error) {
	_ = d.control.SetReadDeadline(time.Now().Add(readTimeout))
	_ = d.control.SetWriteDeadline(time.Now().Add(restoreTimeout))
	return d.body.Read(p)
}

func switchToRestore(ctx context.Context, r *request, q *api.SignedRestore) (api.RestoreProgress, error) {
	request, err := r.restoreRequest(q)
	if err != nil {
		return api.RestoreProgress{}, err
	}
	return r.server.lifecycle.SwitchToRestore(ctx, request)
}

// restoreRequest converts q, and adds the operators with whom a blank node was prepared.
func (r *request) restoreRequest(q *api.SignedRestore) (request recovery.RestoreRequest, _ error) {
	if len(q.Approvals) == 0 {
		return request, notAllowed("the restore has no approvals: enough operators must sign it")
	}
	request.Statement, request.Approvals = q.Statement, approvalsFromWire(q.Approvals)
	for _, change := range q.Chain {
		request.Chain = append(request.Chain, fsm.OperatorSetRecord{
			Number: change.Number, Open: change.Open, Approvals: approvalsFromWire(change.Approvals),
		})
	}
	if p := r.server.preparation(); p != nil {
		request.SetupOperators = p.operatorSet
		local.DecodeID(request.SetupOperators.Cluster[:], p.Cluster) // prepareNode has checked it, unless it is empty
	}
	return request, nil
}

// approvalsFromWire converts approvals, and omits those whose operator is not a fingerprint.
func approvalsFromWire(wire []api.Approval) (approvals []fsm.Approval) {
	for _, a := range wire {
		approval := fsm.Approval{Signature: a.Signature}
		if local.DecodeID(approval.Operator[:], a.Operator) {
			approvals = append(approvals, approval)
		}
	}
	return approvals
}
