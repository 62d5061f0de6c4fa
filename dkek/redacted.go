package dkek

import (
	"encoding/xml"
	"fmt"
	"io"
	"log/slog"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// redacted is embedded by every type that holds secrets: fmt and slog print a
// placeholder for it, and every encoder is refused with [secret.ErrEncodingRefused].
type redacted struct{}

const secretPlaceholder = "[secret]"

func (redacted) Format(f fmt.State, _ rune)     { io.WriteString(f, secretPlaceholder) }
func (redacted) String() string                 { return secretPlaceholder }
func (redacted) GoString() string               { return secretPlaceholder }
func (redacted) LogValue() slog.Value           { return slog.StringValue(secretPlaceholder) }
func (redacted) MarshalJSON() ([]byte, error)   { return nil, secret.ErrEncodingRefused }
func (redacted) MarshalText() ([]byte, error)   { return nil, secret.ErrEncodingRefused }
func (redacted) MarshalBinary() ([]byte, error) { return nil, secret.ErrEncodingRefused }
func (redacted) MarshalCBOR() ([]byte, error)   { return nil, secret.ErrEncodingRefused }
func (redacted) MarshalYAML() (any, error)      { return nil, secret.ErrEncodingRefused }
func (redacted) MarshalXML(_ *xml.Encoder, _ xml.StartElement) error {
	return secret.ErrEncodingRefused
}
func (redacted) GobEncode() ([]byte, error) { return nil, secret.ErrEncodingRefused }
