package embedded

import (
	"context"
	"fmt"
	"math"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/transport"
)

// changeKey runs change, and returns the updated key. The call wrapper limits both steps to callTimeout, and
// converts errors to those of the HTTP API.
func (c adapter) changeKey(ctx context.Context, key string, change func(context.Context) error) (api.Key, error) {
	return call(ctx, c.node, func(ctx context.Context) (api.Key, error) {
		if err := change(ctx); err != nil {
			return api.Key{}, err
		}
		return c.node.ShowKey(ctx, key)
	})
}

func (c adapter) CreateKey(ctx context.Context, request api.KeyCreateRequest) (api.Key, error) {
	return c.generateKey(ctx, request.Name, func(ctx context.Context) error {
		spec, err := toKeySpec(request)
		if err != nil {
			return err
		}
		_, err = c.node.CreateKey(ctx, spec)
		return err
	})
}

// toKeySpec converts a key creation request of the HTTP API to a [node.KeySpec].
func toKeySpec(request api.KeyCreateRequest) (node.KeySpec, error) {
	spec := node.KeySpec{
		Name: request.Name, Type: hsm.KeyType(request.Type), Labels: request.Labels,
		Copies: request.Copies, Legacy: request.Legacy,
		// Clamp the seconds to prevent an overflow. The cluster rejects both bounds, so an invalid value stays invalid.
		RotateEvery: time.Duration(max(-1, min(request.RotateEverySeconds, math.MaxInt32))) * time.Second,
	}
	names := make([]string, len(request.Usage))
	for i, verb := range request.Usage {
		names[i] = string(verb)
	}
	var err error
	if spec.Usage, err = fsm.ParseVerbs(names); err != nil {
		return spec, err
	}
	for _, text := range request.Clients {
		client, err := transport.ParseFingerprint(text)
		if err != nil {
			return spec, &api.Error{Code: api.CodeBadRequest,
				Message: fmt.Sprintf("invalid client fingerprint %.80q: must be 64 hexadecimal digits", text)}
		}
		spec.Clients = append(spec.Clients, dkek.Fingerprint(client))
	}
	return spec, nil
}

func (c adapter) RotateKey(ctx context.Context, name string) (api.Key, error) {
	return c.generateKey(ctx, name, func(ctx context.Context) error {
		_, err := c.node.RotateKey(ctx, name, node.RequestID{}) // the node generates the request ID
		return err
	})
}

// generateKey is like changeKey, for a change that generates key material, which can be slow. The node applies a
// shorter timeout to its device unless the context has a deadline. The timeout of changeKey cancels the context
// without setting a deadline, so generateKey sets one.
func (c adapter) generateKey(ctx context.Context, name string, change func(context.Context) error) (api.Key, error) {
	return c.changeKey(ctx, name, func(ctx context.Context) error {
		ctx, cancel := context.WithTimeout(ctx, callTimeout)
		defer cancel()
		return change(ctx)
	})
}

func (c adapter) EnableKey(ctx context.Context, key string) (api.Key, error) {
	return c.changeKey(ctx, key, func(ctx context.Context) error { return c.node.EnableKey(ctx, key) })
}

func (c adapter) DisableKey(ctx context.Context, key string) (api.Key, error) {
	return c.changeKey(ctx, key, func(ctx context.Context) error { return c.node.DisableKey(ctx, key) })
}

// DisableMarked disables a key, and tags the versions that were enabled with mark.
func (c adapter) DisableMarked(ctx context.Context, key, mark string) (api.Key, error) {
	return c.changeKey(ctx, key, func(ctx context.Context) error { return c.node.DisableMarked(ctx, key, mark) })
}

// EnableMarked enables only the versions that DisableMarked has tagged with mark.
func (c adapter) EnableMarked(ctx context.Context, key, mark string) (api.Key, error) {
	return c.changeKey(ctx, key, func(ctx context.Context) error { return c.node.EnableMarked(ctx, key, mark) })
}

// DeleteKey schedules the destruction of a key or of some of its versions. If ref has version ranges, as in
// NAME@1-3,5, the result describes the whole key.
func (c adapter) DeleteKey(ctx context.Context, ref string) (api.Key, error) {
	const policyDelay = 0 // selects the policy's waiting time before the key is destroyed
	key, _ := fsm.CutVersionRanges(ref)
	return c.changeKey(ctx, key, func(ctx context.Context) error { return c.node.DeleteKey(ctx, ref, policyDelay) })
}

func (c adapter) LabelKey(ctx context.Context, name string, labels map[string]string) (api.Key, error) {
	return c.changeKey(ctx, name, func(ctx context.Context) error { return c.node.LabelKey(ctx, name, labels) })
}

func (c adapter) ScheduleRotation(ctx context.Context, name string, every time.Duration) (api.Key, error) {
	return c.changeKey(ctx, name, func(ctx context.Context) error { return c.node.ScheduleRotation(ctx, name, every) })
}

func (c adapter) SetCertificate(ctx context.Context, key string, chain [][]byte) (api.Key, error) {
	return c.changeKey(ctx, key, func(ctx context.Context) error { return c.node.SetCertificate(ctx, key, chain) })
}

func (c adapter) Certificate(ctx context.Context, key string) ([][]byte, error) {
	return call(ctx, c.node, func(ctx context.Context) ([][]byte, error) { return c.node.Certificate(ctx, key) })
}
