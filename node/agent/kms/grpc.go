package kms

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"

	"google.golang.org/protobuf/encoding/protowire"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// This file implements the subset of gRPC and protobuf that the KMS v2 API needs: uncompressed unary calls whose
// messages consist of strings and bytes.

// maxMessageBytes limits the size of a request. The value that kube-apiserver encrypts has only 32 bytes, and the
// protocol limits the metadata of a ciphertext (its annotations) to 32 kB.
const maxMessageBytes = 64 << 10

// headerBytes is the size of the header of a gRPC message: a compression flag and a 4-byte big-endian length.
const headerBytes = 5

// uncompressed is the compression flag of a message that is not compressed.
const uncompressed = 0

// code is a gRPC status code.
type code int

const (
	canceled           code = 1
	invalidArgument    code = 3
	deadlineExceeded   code = 4
	notFound           code = 5
	permissionDenied   code = 7
	resourceExhausted  code = 8
	failedPrecondition code = 9
	unimplemented      code = 12
	internal           code = 13
	unavailable        code = 14
)

// grpcCodes maps the cluster's error codes to gRPC status codes. A code that is not listed maps to internal.
var grpcCodes = map[api.Code]code{
	api.CodeBadRequest: invalidArgument, api.CodeDecryption: invalidArgument, api.CodeTooLarge: invalidArgument,
	api.CodeNotFound: notFound, api.CodeForbidden: permissionDenied, api.CodeUnauthenticated: permissionDenied,
	api.CodeNotAllowed: failedPrecondition, api.CodeWrongState: failedPrecondition,
	api.CodeUnapproved: failedPrecondition, api.CodeSealed: unavailable,
	api.CodeNoQuorum: unavailable, api.CodeStale: unavailable, api.CodeNoDKEK: unavailable,
	api.CodeDevice: unavailable, api.CodeWrongPIN: unavailable, api.CodePINBlocked: unavailable,
	api.CodeUnsupported: unavailable, api.CodeUnavailable: unavailable,
	api.CodeTimeout: deadlineExceeded, api.CodeLimited: resourceExhausted,
}

// statusError is an error with its gRPC status.
type statusError struct {
	code code
	text string
}

func (e *statusError) Error() string { return e.text }

func statusErrorf(c code, format string, arguments ...any) error {
	return &statusError{c, fmt.Sprintf(format, arguments...)}
}

// toStatus converts a non-nil error to a gRPC status, with a message for the Kubernetes administrator.
func toStatus(err error) *statusError {
	var statusErr *statusError
	var apiErr *api.Error
	switch {
	case errors.As(err, &statusErr):
		return statusErr
	case errors.As(err, &apiErr):
		c, ok := grpcCodes[apiErr.Code]
		if !ok {
			c = internal
		}
		text := api.Plain(apiErr.Error()) // removes package prefixes and line breaks
		if hint := cmp.Or(hints.ForError(err), apiErr.Hint); hint != "" {
			text += " (" + hint + ")"
		}
		if c == permissionDenied {
			text += "; the plugin's client needs the encrypt, decrypt and list permissions for the key"
		}
		return &statusError{c, text}
	case errors.Is(err, context.DeadlineExceeded):
		return &statusError{deadlineExceeded, "the keycustodian cluster did not respond in time: " +
			hints.For(cause.ClusterSilent)}
	case errors.Is(err, context.Canceled):
		return &statusError{canceled, "the request was cancelled"}
	}
	return &statusError{unavailable, api.Plain(hints.Explain(err))}
}

// isTemporary reports whether the error can clear without a change to the key or to permissions. That includes
// resourceExhausted: the plugin's client has reached a usage limit, or may not use keys at this time of day.
func (e *statusError) isTemporary() bool {
	return e.code == unavailable || e.code == deadlineExceeded || e.code == resourceExhausted
}

func isGRPC(r *http.Request) bool {
	return r.ProtoMajor == 2 && r.Method == http.MethodPost &&
		strings.HasPrefix(r.Header.Get("Content-Type"), "application/grpc")
}

// readMessage reads the single message of a request, and returns the message without its header.
func readMessage(body io.Reader) ([]byte, error) {
	framed, err := io.ReadAll(io.LimitReader(body, headerBytes+maxMessageBytes+1))
	switch {
	case err != nil:
		return nil, statusErrorf(canceled, "the request body could not be read completely: send the request again")
	case len(framed) > headerBytes+maxMessageBytes:
		return nil, statusErrorf(resourceExhausted, "the request is longer than %d bytes", maxMessageBytes)
	case len(framed) < headerBytes || uint64(binary.BigEndian.Uint32(framed[1:])) != uint64(len(framed)-headerBytes):
		return nil, statusErrorf(invalidArgument, "malformed request: the body is not a single gRPC message")
	case framed[0] != uncompressed:
		return nil, statusErrorf(unimplemented,
			"compressed messages are not supported: turn off gRPC compression in the client")
	}
	return framed[headerBytes:], nil
}

// writeMessage writes a gRPC response. If err is not nil, the response has an error status and no message.
func writeMessage(w http.ResponseWriter, message []byte, err error) {
	w.Header().Set("Content-Type", "application/grpc")
	w.Header().Set("Trailer", "Grpc-Status, Grpc-Message")
	if err != nil {
		status := toStatus(err)
		w.Header().Set("Grpc-Status", strconv.Itoa(int(status.code)))
		w.Header().Set("Grpc-Message", escape(status.text))
		return
	}
	header := binary.BigEndian.AppendUint32([]byte{uncompressed}, uint32(len(message)))
	w.Write(append(header, message...))
	w.Header().Set("Grpc-Status", "0")
}

// escape percent-encodes text for the Grpc-Message header.
func escape(text string) string {
	var b strings.Builder
	for _, c := range []byte(text) {
		if c < ' ' || c > '~' || c == '%' {
			fmt.Fprintf(&b, "%%%02X", c)
		} else {
			b.WriteByte(c)
		}
	}
	return b.String()
}

// fields holds the string and bytes fields of a protobuf message, by field number. The plugin needs no other types.
type fields map[protowire.Number][]byte

// parseFields decodes the length-delimited fields of a message, and skips the others. If a field number is repeated,
// the last value wins.
func parseFields(message []byte) (fields, error) {
	all := fields{}
	for len(message) > 0 {
		number, wireType, fieldSize := protowire.ConsumeField(message)
		if fieldSize < 0 {
			return nil, statusErrorf(invalidArgument, "malformed request: the body is not a protobuf message")
		}
		if wireType == protowire.BytesType {
			_, _, tagSize := protowire.ConsumeTag(message)
			all[number], _ = protowire.ConsumeBytes(message[tagSize:])
		}
		message = message[fieldSize:]
	}
	return all, nil
}

// encode encodes the non-empty fields with numbers 1 to 3. No response uses a higher number.
func (f fields) encode() []byte {
	var message []byte
	for number := protowire.Number(1); number <= 3; number++ {
		if len(f[number]) > 0 {
			message = protowire.AppendTag(message, number, protowire.BytesType)
			message = protowire.AppendBytes(message, f[number])
		}
	}
	return message
}
