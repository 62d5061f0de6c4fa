package secret

import (
	"encoding/xml"
	"fmt"
	"io"
	"log/slog"
)

// The methods in this file prevent a secret from leaking when a [Bytes], or a struct that contains
// one, is logged or serialised by mistake. Formatters print a placeholder, and encoders fail.
// The methods are not called for a Bytes in an unexported field of a struct.

// secretPlaceholder is printed in place of a secret. It does not reveal the length, which would
// help to guess a PIN.
const secretPlaceholder = "[secret]"

// Format implements [fmt.Formatter]. It prints a placeholder, even for %#v and %x.
func (*Bytes) Format(f fmt.State, _ rune) { io.WriteString(f, secretPlaceholder) }

// String implements [fmt.Stringer] by returning a placeholder.
func (*Bytes) String() string { return secretPlaceholder }

// GoString implements [fmt.GoStringer] by returning a placeholder.
func (*Bytes) GoString() string { return secretPlaceholder }

// LogValue implements [slog.LogValuer] by returning a placeholder.
func (*Bytes) LogValue() slog.Value { return slog.StringValue(secretPlaceholder) }

// MarshalJSON returns [ErrEncodingRefused].
func (*Bytes) MarshalJSON() ([]byte, error) { return nil, ErrEncodingRefused }

// MarshalText returns [ErrEncodingRefused].
func (*Bytes) MarshalText() ([]byte, error) { return nil, ErrEncodingRefused }

// MarshalBinary returns [ErrEncodingRefused].
func (*Bytes) MarshalBinary() ([]byte, error) { return nil, ErrEncodingRefused }

// MarshalCBOR returns [ErrEncodingRefused].
func (*Bytes) MarshalCBOR() ([]byte, error) { return nil, ErrEncodingRefused }

// MarshalYAML returns [ErrEncodingRefused].
func (*Bytes) MarshalYAML() (any, error) { return nil, ErrEncodingRefused }

// MarshalXML returns [ErrEncodingRefused].
func (*Bytes) MarshalXML(_ *xml.Encoder, _ xml.StartElement) error { return ErrEncodingRefused }

// GobEncode returns [ErrEncodingRefused].
func (*Bytes) GobEncode() ([]byte, error) { return nil, ErrEncodingRefused }

// GobDecode returns [ErrEncodingRefused], so that gob cannot decode into a secret either.
func (*Bytes) GobDecode([]byte) error { return ErrEncodingRefused }
