package httpapi

import (
	"context"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// signWith signs the inputs of one request, all with one version of the key, even if the key is
// rotated meanwhile: the first signature decides which.
func signWith(ctx context.Context, r *request, q *api.SignRequest) (api.SignResponse, error) {
	hash, err := hashNamed(q.Hash)
	if err != nil {
		return api.SignResponse{}, err
	}
	if len(q.Inputs) == 0 || len(q.Inputs) > api.MaxInputs {
		return api.SignResponse{}, local.Malformed("%d inputs: want 1 to %d", len(q.Inputs), api.MaxInputs)
	}
	name, _, err := keys.SplitVersion(q.Key)
	if err != nil {
		return api.SignResponse{}, err
	}
	if ctx, err = withMessage(ctx, q, hash); err != nil {
		return api.SignResponse{}, err
	}
	use := keys.Use{Key: q.Key, Verb: fsm.Sign, Input: q.Inputs[0], Hash: hash, Scheme: hsm.Scheme(q.Scheme), Here: q.Here}
	ctx = r.limited(ctx, q.Inputs)
	began := time.Now()
	first, err := r.useKey(ctx, use)
	if err != nil {
		return api.SignResponse{}, err
	}
	answer := api.SignResponse{Key: name, Version: uint32(first.Version), Signatures: make([][]byte, len(q.Inputs))}
	answer.Signatures[0] = first.Output
	use.Key = keys.VersionRef(name, answer.Version)
	if others := len(q.Inputs) - 1; others > 0 {
		r.expects(time.Since(began) * time.Duration(others) / time.Duration(r.server.keys.Width(q.Here)))
	}
	return answer, r.signAll(ctx, use, q.Inputs[1:], answer.Signatures[1:])
}

// signAll signs twice as many inputs at a time as the devices do, so that a token has the next one when
// it is done with one. More would only wait.
func (r *request) signAll(ctx context.Context, use keys.Use, inputs, signatures [][]byte) error {
	if len(inputs) == 0 {
		return nil
	}
	used := make([]keys.Used, len(inputs))
	var next atomic.Int64
	group, ctx := errgroup.WithContext(ctx)
	width := r.server.keys.Width(use.Here)
	if r.server.device.IsHardware() {
		width *= 2
	}
	for range min(width, len(inputs)) {
		group.Go(func() (err error) {
			one := use
			for i := next.Add(1) - 1; i < int64(len(inputs)); i = next.Add(1) - 1 {
				if err := context.Cause(ctx); err != nil {
					return err
				}
				one.Input = inputs[i]
				if used[i], err = r.useOne(ctx, one, nil); err != nil {
					return err
				}
				signatures[i] = used[i].Output
			}
			return nil
		})
	}
	if err := group.Wait(); err != nil {
		return err
	}
	for _, u := range used {
		r.noteStateAge(u)
	}
	return nil
}
