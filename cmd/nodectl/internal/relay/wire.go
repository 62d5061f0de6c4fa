// Package relay lets a program keep its PKCS #11 sessions while the agent restarts.
//
// The module of p11-kit never reconnects. So it starts a relay: a process that has the program's
// sessions and handles, and no key. The relay runs package pkcs11 over a [Client], which makes one
// connection to the agent for each call. The agent answers with [Server], and remembers nothing
// between two calls.
//
// A relay lives as long as its program, and so outlives upgrades of the agent. Every later agent
// must answer the requests of every released relay. node/agent/DESIGN.md has the protocol, and the rules
// for extending it.
package relay

import (
	"bytes"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
)

const (
	// marker is the first byte of both sides. p11-kit sends its version there, which is 0 to 2, and an
	// agent that knows no relays answers with such a version.
	marker = 'R'
	// version of the protocol. New methods and fields do not change it.
	version = 1

	maxRequest = 2 * api.MaxBody // bytes
	maxAnswer  = 16 << 20        // bytes of one message; a key with all its versions fits
	maxName    = 64              // bytes of a program's name
	maxReport  = 1024            // bytes of the text of a report

	// heartbeatInterval is how often the agent says that it is still working on a request.
	heartbeatInterval = time.Second
	// attachmentTimeout is how long the agent waits for an attachment, which a relay of an earlier release never sends.
	attachmentTimeout = 2 * time.Second
)

// Methods of a request.
const (
	methodKeys         = "keys"
	methodKey          = "key"
	methodCertificates = "certificates"
	methodCreate       = "create"
	methodSign         = "sign"
	methodDecryptRSA   = "decrypt_rsa"
	methodDecrypt      = "decrypt"
	methodDerive       = "derive"
	methodRandom       = "random"
	methodReport       = "report"
	methodChain        = "chain"
	methodSetChain     = "set_chain"
	methodDelete       = "delete"
	methodLabel        = "label"
)

// greeting is the agent's first message on each connection.
type greeting struct {
	Version int    `json:"version"` // the newest that the agent speaks
	Cluster string `json:"cluster"`
	Prefix  string `json:"prefix"`
}

// request is the relay's first message on a connection.
type request struct {
	Version int    `json:"version"`
	Method  string `json:"method"`
	Program string `json:"program,omitempty"`
	PID     int    `json:"pid,omitempty"`

	Key        string                `json:"key,omitempty"` // NAME, NAME@VERSION, or the prefix of a list
	Data       []byte                `json:"data,omitempty"`
	Additional []byte                `json:"additional,omitempty"`
	Scheme     *scheme               `json:"scheme,omitempty"`
	Count      int                   `json:"count,omitempty"`
	Create     *api.KeyCreateRequest `json:"create,omitempty"`
	Chain      [][]byte              `json:"chain,omitempty"`
	Labels     map[string]string     `json:"labels,omitempty"`
	Label      string                `json:"label,omitempty"` // of the keys of a list: NAME=VALUE
	Text       string                `json:"text,omitempty"`
}

// response is one of the agent's messages after a request. An empty one is a heartbeat.
type response struct {
	Key   *api.Key   `json:"key,omitempty"`
	Data  []byte     `json:"data,omitempty"`
	Done  bool       `json:"done,omitempty"` // the last message
	Error *api.Error `json:"error,omitempty"`
	// WantsMessage asks for an [attachment]. Relays of earlier releases take it for a heartbeat.
	WantsMessage bool `json:"wants_message,omitempty"`
}

// attachment has the bytes whose digest is signed, if the relay has them.
type attachment struct {
	Message []byte `json:"message,omitempty"`
}

var errTooLong = errors.New("the message is too long")

// encode returns a message with its length before it.
func encode(message any, limit int) ([]byte, error) {
	body, err := json.Marshal(message)
	if err != nil {
		return nil, err
	}
	if len(body) > limit {
		return nil, fmt.Errorf("%w: %d bytes, want at most %d", errTooLong, len(body), limit)
	}
	return append(binary.BigEndian.AppendUint32(nil, uint32(len(body))), body...), nil
}

// readMessage uses memory only for bytes that arrive, whatever length is announced.
func readMessage(from io.Reader, limit int) ([]byte, error) {
	var length uint32
	if err := binary.Read(from, binary.BigEndian, &length); err != nil {
		return nil, err
	}
	if int64(length) > int64(limit) {
		return nil, fmt.Errorf("%w: %d bytes, want at most %d", errTooLong, length, limit)
	}
	body, err := io.ReadAll(io.LimitReader(from, int64(length)))
	if err == nil && len(body) < int(length) {
		err = io.ErrUnexpectedEOF
	}
	return body, err
}

// parseRequest refuses fields that it does not know, because a newer relay may depend on them.
func parseRequest(body []byte) (request, error) {
	var r request
	decoder := json.NewDecoder(bytes.NewReader(body))
	decoder.DisallowUnknownFields()
	switch err := decoder.Decode(&r); {
	case err != nil:
		return r, unsupported("this request: %.200s", err.Error())
	case r.Version != version:
		return r, unsupported("version %d of the relay's protocol", r.Version)
	case len(r.Program) > maxName || len(r.Text) > maxReport || decoder.InputOffset() != int64(len(body)):
		return r, &api.Error{Code: api.CodeBadRequest, Message: "the relay's request is malformed"}
	}
	return r, nil
}

func unsupported(format string, args ...any) *api.Error {
	return &api.Error{Code: api.CodeUnsupported, Message: "the agent does not know " + fmt.Sprintf(format, args...),
		Hint: "if nodectl was upgraded, restart the agent"}
}
