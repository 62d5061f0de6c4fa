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

// scratchState records what a runner has done with the scratch device.
type scratchState struct {
	checkedAt     time.Time // when [runner.checkScratchDevice] last found the device usable
	provenQuorums int       // the number of quorums on which a drill has committed a report
	failures      int       // the number of failed proofs that wrote to the token
	abortErr      error     // set once no further proof may be attempted
}

// checkScratchDevice calls [ScratchManager.checkMayProvision], unless that has succeeded recently. The check logs
// in, and a card writes its retry counter at each login. The proof itself always checks the device again.
func (r *runner) checkScratchDevice(ctx context.Context, request *fsm.CeremonyRequest) error {
	if time.Since(r.scratch.checkedAt) < scratchCheckTTL {
		return nil
	}
	if err := r.manager.scratch.checkMayProvision(ctx, request); err != nil {
		return err
	}
	r.scratch.checkedAt = time.Now()
	return nil
}

// countScratchFailure records err, the result of a proof in d. It returns err, or an [approval.AbortError] if
// the proof has now failed too often.
func (r *runner) countScratchFailure(d *scratchDevice, err error) error {
	causedWear := d.erased || (d.written && device.IsFailedWrite(err))
	if err == nil || !causedWear {
		return err
	}
	if _, isFinal := errors.AsType[*approval.AbortError](err); isFinal {
		r.scratch.abortErr = err
		return err
	}
	r.scratch.failures++
	if r.scratch.failures < device.MaxWriteAttempts {
		return err
	}
	r.scratch.abortErr = &approval.AbortError{Detail: fmt.Sprintf(
		"%s stopped after %d attempts, to avoid wearing out its scratch device %s: %s",
		r.node.Name(), r.scratch.failures, d.info.Serial, api.Plain(device.RedactPINPath(err).Error()))}
	return r.scratch.abortErr
}
