package cli

import (
	"bytes"
	"context"
	"errors"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

// SourceHelp is the part of a flag's help that lists the sources of a secret.
const SourceHelp = "read from `SOURCE`: file:PATH, credential:NAME, fd:N or prompt"

// SecretInput describes a secret that [App.SendSecrets] reads.
type SecretInput struct {
	Name, Source string // if Source is empty, the node uses its own source
	IsSealSecret bool   // the input is parsed as a 256-bit seal secret

	Value *secret.Bytes // if the caller has already read the secret, it is sent instead of reading Source
}

// Read reads the secret from Source. The caller must wipe it.
func (input SecretInput) Read(ctx context.Context) (s *secret.Bytes, err error) {
	source, err := secret.ParseSource(input.Source, input.Name)
	if err != nil {
		return nil, &usage.Error{Cause: err}
	}
	if input.IsSealSecret {
		s, err = secret.ReadKey(ctx, source, input.Name)
	} else {
		s, err = source(ctx)
	}
	if err != nil {
		return nil, WithSourceHint(input.Source, err)
	}
	return s, nil
}

// SendSecrets reads secrets and sends them to route over the node's Unix socket.
//
// It retries in only one case. The first version of nodectl removed only the final line break from a secret file, so a
// PIN that it set may include white space that is now trimmed. If the node reports a wrong PIN and the first input has
// such an untrimmed form (see [secret.Alternatives]), that form is sent once. This cannot lock the device, because the
// node never uses the last PIN attempt.
func (a *App) SendSecrets(ctx context.Context, route string, response any, inputs ...SecretInput) error {
	socket, err := a.SocketClient()
	if err != nil {
		return err
	}
	defer socket.Close()
	var bodies [][]byte    // one for each input
	var fallbacks [][]byte // at most one element: the untrimmed form of the first input
	defer func() {
		for _, b := range append(bodies, fallbacks...) {
			secret.Wipe(b)
		}
	}()
	for i, input := range inputs {
		if input.Source == "" && input.Value == nil { // an empty body makes the node use its own source
			bodies = append(bodies, nil)
			continue
		}
		s := input.Value
		if s == nil {
			if s, err = input.Read(ctx); err != nil {
				return err
			}
			defer s.Wipe()
		}
		alternatives := secret.Alternatives(s)
		isOldOrSOPIN := i == 0 && !input.IsSealSecret && (len(inputs) > 1 || route == api.SecretSOPIN)
		if converted := secret.Converted(s); converted != nil && isOldOrSOPIN {
			s, alternatives = converted, []*secret.Bytes{s} // releases up to 0.8.0 set the converted PIN
		}
		s.With(func(p []byte) { bodies = append(bodies, bytes.Clone(p)) })
		if i == 0 && len(alternatives) > 0 {
			alternatives[0].With(func(p []byte) { fallbacks = append(fallbacks, bytes.Clone(p)) })
		}
	}

	defer a.StartProgress(describe.RouteActivity(route))()
	_, err = socket.Enter(ctx, route, response, bodies...)
	if len(fallbacks) > 0 && errors.Is(err, &api.Error{Code: api.CodeWrongPIN}) {
		_, err = socket.Enter(ctx, route, response, append([][]byte{fallbacks[0]}, bodies[1:]...)...)
	}
	return err
}

// WithSourceHint adds a hint to an error from reading a secret from source, unless the user cancelled the read.
func WithSourceHint(source string, err error) error {
	if errors.Is(err, context.Canceled) {
		return err
	}
	advice := "check " + secret.RedactSource(source)
	if source == "prompt" {
		advice = "type it again"
	}
	return WithHint(advice+", or use another source for the secret: file:PATH, credential:NAME, fd:N or prompt", err)
}
