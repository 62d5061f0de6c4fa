package cli

import (
	"bytes"
	"context"
	"errors"

	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
)

// SourceHelp is the part of a flag's help that lists the sources of a secret.
const SourceHelp = "read from `SOURCE`: file:PATH, credential:NAME, fd:N or prompt"

// SecretInput is a secret to fetch: its name and its source.
type SecretInput struct {
	Name, Source string // without a source the node uses its own
	IsSealSecret bool   // a 256-bit seal secret
}

// SendSecrets fetches secrets and sends them over the node's socket: once, except that a rejected PIN is sent
// again as the first release read its file, if that differs ([secret.Alternatives]). The node never sends the
// last try.
func (a *App) SendSecrets(ctx context.Context, route string, response any, questions ...SecretInput) error {
	socket, err := a.SocketClient()
	if err != nil {
		return err
	}
	defer socket.Close()
	var bodies, others [][]byte
	defer func() {
		for _, b := range append(bodies, others...) {
			secret.Wipe(b)
		}
	}()
	for _, q := range questions {
		if q.Source == "" { // the node uses its own
			bodies = append(bodies, nil)
			continue
		}
		source, err := secret.ParseSource(q.Source, q.Name)
		if err != nil {
			return &UsageError{Cause: err}
		}
		var s *secret.Bytes
		if q.IsSealSecret {
			s, err = secret.ReadKey(ctx, source, q.Name)
		} else {
			s, err = source(ctx)
		}
		if err != nil {
			return WithSourceHint(q.Source, err)
		}
		s.With(func(p []byte) { bodies = append(bodies, bytes.Clone(p)) })
		if former := secret.Alternatives(s); len(bodies) == 1 && len(former) > 0 {
			former[0].With(func(p []byte) { others = append(others, bytes.Clone(p)) })
		}
		s.Wipe()
	}
	defer a.StartProgress(describe.RouteActivity(route))()
	_, err = socket.Enter(ctx, route, response, bodies...)
	if len(others) > 0 && errors.Is(err, &api.Error{Code: api.CodeWrongPIN}) {
		_, err = socket.Enter(ctx, route, response, append(others[:1:1], bodies[1:]...)...)
	}
	return err
}

// WithSourceHint adds a hint to the error of a source that gave no secret.
func WithSourceHint(source string, err error) error {
	if errors.Is(err, context.Canceled) {
		return err
	}
	again := "correct " + secret.RedactSource(source)
	if source == "prompt" {
		again = "type it again"
	}
	return WithHint(again+", or give the secret from elsewhere: file:PATH, credential:NAME, fd:N or prompt", err)
}
