package kms

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"

	"google.golang.org/protobuf/encoding/protowire"

	"github.com/keycustodian/keycustodian/node/api"
)

// maxMessageBytes is the longest request, in bytes. Seeds have 32, and annotations at most 32 kB.
const maxMessageBytes = 64 << 10

// code is a status code of gRPC.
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

// codes has the gRPC status codes for the cluster's error codes. Any other error is internal.
var codes = map[api.Code]code{
	api.CodeBadRequest: invalidArgument, api.CodeDecryption: invalidArgument, api.CodeTooLarge: invalidArgument,
	api.CodeNotFound: notFound, api.CodeForbidden: permissionDenied, api.CodeUnauthenticated: permissionDenied,
	api.CodeNotAllowed: failedPrecondition, api.CodeWrongState: failedPrecondition, api.CodeUnapproved: failedPrecondition,
	api.CodeSealed: unavailable, api.CodeNoQuorum: unavailable, api.CodeStale: unavailable, api.CodeNoDKEK: unavailable,
	api.CodeDevice: unavailable, api.CodeWrongPIN: unavailable, api.CodePINBlocked: unavailable, api.CodeUnsupported: unavailable,
	api.CodeUnavailable: unavailable, api.CodeTimeout: deadlineExceeded, api.CodeLimited: resourceExhausted,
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

// toStatus turns an error into a refusal that tells an operator of Kubernetes what to do.
func toStatus(err error) *statusError {
	var statusErr *statusError
	var apiErr *api.Error
	switch {
	case errors.As(err, &statusErr):
		return statusErr
	case errors.As(err, &apiErr):
		c, ok := codes[apiErr.Code]
		if !ok {
			c = internal
		}
		text := api.Plain(apiErr.Error())
		if apiErr.Hint != "" {
			text += " (" + apiErr.Hint + ")"
		}
		if c == permissionDenied {
			text += "; the plugin's client needs the verbs encrypt, decrypt and list for the key"
		}
		return &statusError{c, text}
	case errors.Is(err, context.DeadlineExceeded):
		return &statusError{deadlineExceeded, "the custodians did not answer in time"}
	case errors.Is(err, context.Canceled):
		return &statusError{canceled, "the request was cancelled"}
	}
	return &statusError{unavailable, api.Plain(err.Error())}
}

// passes reports whether the problem can end without a change of the key or of rights.
// A limit ends by itself, and so do a client's closed hours.
func (e *statusError) isTemporary() bool {
	return e.code == unavailable || e.code == deadlineExceeded || e.code == resourceExhausted
}

func isGRPC(r *http.Request) bool {
	return r.ProtoMajor == 2 && r.Method == http.MethodPost && strings.HasPrefix(r.Header.Get("Content-Type"), "application/grpc")
}

// readMessage reads the only message of a request: 0 for "not compressed", the length (4),
// and the message.
func readMessage(body io.Reader) ([]byte, error) {
	framed, err := io.ReadAll(io.LimitReader(body, 5+maxMessageBytes+1))
	switch {
	case err != nil:
		return nil, statusErrorf(canceled, "the request ended early")
	case len(framed) > 5+maxMessageBytes:
		return nil, statusErrorf(resourceExhausted, "the request is longer than %d bytes", maxMessageBytes)
	case len(framed) < 5 || uint64(binary.BigEndian.Uint32(framed[1:])) != uint64(len(framed)-5):
		return nil, statusErrorf(invalidArgument, "the request is not a single gRPC message")
	case framed[0] != 0:
		return nil, statusErrorf(unimplemented, "compressed messages are not supported")
	}
	return framed[5:], nil
}

func writeMessage(w http.ResponseWriter, message []byte, err error) {
	w.Header().Set("Content-Type", "application/grpc")
	w.Header().Set("Trailer", "Grpc-Status, Grpc-Message")
	if err != nil {
		status := toStatus(err)
		w.Header().Set("Grpc-Status", strconv.Itoa(int(status.code)))
		w.Header().Set("Grpc-Message", escape(status.text))
		return
	}
	w.Write(append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(message))), message...))
	w.Header().Set("Grpc-Status", "0")
}

// escape encodes a text as gRPC requires it in a header.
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

// fields has the fields of a protobuf message by their numbers. It has only texts and bytes,
// which are all that this API needs.
type fields map[protowire.Number][]byte

// parseFields returns the last of several fields with the same number, and leaves out other
// types.
func parseFields(message []byte) (fields, error) {
	all := fields{}
	for len(message) > 0 {
		number, kind, n := protowire.ConsumeTag(message)
		if n >= 0 {
			message = message[n:]
			if n = protowire.ConsumeFieldValue(number, kind, message); n >= 0 && kind == protowire.BytesType {
				all[number], _ = protowire.ConsumeBytes(message)
			}
		}
		if n < 0 {
			return nil, statusErrorf(invalidArgument, "the request is not a protobuf message")
		}
		message = message[n:]
	}
	return all, nil
}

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
