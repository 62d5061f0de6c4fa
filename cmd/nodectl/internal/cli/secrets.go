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
func (a *App) SendSecrets(ctx context.Context, route string, response any, inputs ...SecretInput) error {
	socket, err := a.SocketClient()
	if err != nil {
		return err
	}
	defer socket.Close()
	var bodies, fallbacks [][]byte
	defer func() {
		for _, b := range append(bodies, fallbacks...) {
			secret.Wipe(b)
		}
	}()
	for _, input := range inputs {
		if input.Source == "" { // the node uses its own
			bodies = append(bodies, nil)
			continue
		}
		source, err := secret.ParseSource(input.Source, input.Name)
		if err != nil {
			return &UsageError{Cause: err}
		}
		var s *secret.Bytes
		if input.IsSealSecret {
			s, err = secret.ReadKey(ctx, source, input.Name)
		} else {
			s, err = source(ctx)
		}
		if err != nil {
			return WithSourceHint(input.Source, err)
		}
		s.With(func(p []byte) { bodies = append(bodies, bytes.Clone(p)) })
		if alternatives := secret.Alternatives(s); len(bodies) == 1 && len(alternatives) > 0 {
			alternatives[0].With(func(p []byte) { fallbacks = append(fallbacks, bytes.Clone(p)) })
		}
		s.Wipe()
	}
	defer a.StartProgress(describe.RouteActivity(route))()
	_, err = socket.Enter(ctx, route, response, bodies...)
	if len(fallbacks) > 0 && errors.Is(err, &api.Error{Code: api.CodeWrongPIN}) {
		_, err = socket.Enter(ctx, route, response, append(fallbacks[:1:1], bodies[1:]...)...)
	}
	return err
}

// WithSourceHint adds a hint to the error of a source that gave no secret.
func WithSourceHint(source string, err error) error {
	if errors.Is(err, context.Canceled) {
		return err
	}
	advice := "correct " + secret.RedactSource(source)
	if source == "prompt" {
		advice = "type it again"
	}
	return WithHint(advice+", or give the secret from elsewhere: file:PATH, credential:NAME, fd:N or prompt", err)
}
