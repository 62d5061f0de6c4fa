package ceremony

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/device"
)

// A runner retries a failed step every second. This file keeps those retries from wearing out a scratch token.

// scratchCheckTTL is how long a runner that waits for shares relies on a successful check of the scratch token.
const scratchCheckTTL = 10 * time.Minute

// A ScratchError is a failure of the scratch device, as opposed to the node's own device.
type ScratchError struct{ error }

func (e *ScratchError) Unwrap() error { return e.error }

// scratchState records what a runner has done with the scratch device.
type scratchState struct {
	checkedAt     time.Time // when [runner.checkScratchDevice] last found the device usable
	provenQuorums int       // the number of quorums on which a drill has committed a report
	failures      int       // the number of failed attempts that wrote to the token
	abortErr      error     // set once no further proof may be attempted
}

// checkScratchDevice calls [ScratchManager.checkMayProvision], unless that has succeeded recently. The check logs
// in, and a card writes its retry counter at each login. The proof itself always checks the device again.
//
// It must be called before each proof, because it also returns the error that has ended the attempts.
func (r *runner) checkScratchDevice(ctx context.Context, request *fsm.CeremonyRequest) error {
	if r.scratch.abortErr != nil {
		return r.scratch.abortErr // an earlier step could not close the ceremony
	}
	if time.Since(r.scratch.checkedAt) < scratchCheckTTL {
		return nil
	}
	if err := r.manager.scratch.checkMayProvision(ctx, request); err != nil {
		return r.countOpenFailure(err)
	}
	r.scratch.checkedAt = time.Now()
	return nil
}

// countOpenFailure calls [runner.countScratchFailure] if err, a failure to open the scratch device, has cost a
// login. Otherwise it returns err.
func (r *runner) countOpenFailure(err error) error {
	err = &ScratchError{err}
	if isScratchContentsError(err) {
		return r.countScratchFailure(err)
	}
	return err
}

// countProofFailure calls [runner.countScratchFailure] if err, the result of a proof in d, is a failure that has
// written to a token. Otherwise it returns err.
func (r *runner) countProofFailure(d *scratchDevice, err error) error {
	causedWear := d.erased || (d.written && device.IsFailedWrite(err))
	if err != nil && causedWear {
		return r.countScratchFailure(err)
	}
	return err
}

// countScratchFailure records a failed attempt to use the scratch token. It returns err, or an
// [approval.AbortError] if too many attempts have now failed.
func (r *runner) countScratchFailure(err error) error {
	if _, isFinal := errors.AsType[*approval.AbortError](err); isFinal {
		r.scratch.abortErr = err
		return err
	}
	r.scratch.failures++
	if r.scratch.failures < device.MaxWriteAttempts {
		return err
	}
	r.scratch.abortErr = &approval.AbortError{Detail: fmt.Sprintf(
		"%s stopped after %d attempts, to avoid wearing out its scratch device: %s",
		r.node.Name(), r.scratch.failures, api.Plain(device.RedactPINPath(err).Error()))}
	return r.scratch.abortErr
}
