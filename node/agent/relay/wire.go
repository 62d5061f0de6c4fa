// Package relay lets a program keep its PKCS #11 sessions while the agent restarts. Its API may change in any release.
//
// The p11-kit module that a program loads never reconnects to the agent. The module therefore starts a relay: a
// process that holds the program's sessions and object handles, but no keys. The relay runs package pkcs11 on top of
// a [Client], which opens a new connection to the agent for each call. The agent handles the call with a [Server],
// which holds no state between calls.
//
// A relay runs as long as its program does, so it outlives upgrades of the agent. Every future agent must therefore
// support the requests of every released relay. node/agent/DESIGN.md specifies the protocol and how to extend it.
package relay

import (
	"bytes"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

const (
	// marker is the first byte that each side sends. It distinguishes a relay from p11-kit, whose first byte is its
	// protocol version, 0 to 2. An agent that does not support relays responds with such a version.
	marker = 'R'
	// version is the protocol version. Adding methods or fields does not change it.
	version = 1

	// These size limits are in bytes.
	maxRequest  = 2 * api.MaxBody // a request or an attachment
	maxResponse = 16 << 20        // one message from the agent; enough for a key with all its versions
	maxName     = 64              // request.Program
	maxReport   = 1024            // request.Text

	// heartbeatInterval is how often the agent signals that it is still working on a request.
	heartbeatInterval = time.Second
	// attachmentTimeout is how long the agent waits for an attachment, which a relay of an earlier release never sends.
	attachmentTimeout = 2 * time.Second
)

// These are the values of request.Method.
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
	Version int    `json:"version"` // the newest protocol version that the agent supports
	Cluster string `json:"cluster"` // the ID from which the PKCS #11 token's serial number is derived
	Prefix  string `json:"prefix"`  // the agent offers only the keys whose names begin with this prefix
}

// request is the relay's first message on a connection.
type request struct {
	Version int    `json:"version"`
	Method  string `json:"method"`
	Program string `json:"program,omitempty"` // the name of the program that the relay serves
	PID     int    `json:"pid,omitempty"`     // that program's process ID

	Key        string                `json:"key,omitempty"`        // NAME, NAME@VERSION, or the prefix of a list
	Data       []byte                `json:"data,omitempty"`       // a digest, ciphertext or peer's public key
	Additional []byte                `json:"additional,omitempty"` // additional authenticated data
	Scheme     *scheme               `json:"scheme,omitempty"`
	Count      int                   `json:"count,omitempty"` // the number of random bytes, or a list's limit
	Create     *api.KeyCreateRequest `json:"create,omitempty"`
	Chain      [][]byte              `json:"chain,omitempty"`
	Labels     map[string]string     `json:"labels,omitempty"`
	Label      string                `json:"label,omitempty"` // filters a key list by NAME=VALUE
	Text       string                `json:"text,omitempty"`  // the log message of methodReport
}

// response is one of the messages that the agent sends after a request. An empty response is a heartbeat.
type response struct {
	Key   *api.Key   `json:"key,omitempty"`
	Data  []byte     `json:"data,omitempty"`
	Done  bool       `json:"done,omitempty"` // marks the final response
	Error *api.Error `json:"error,omitempty"`
	// WantsMessage requests an [attachment]. Relays of earlier releases treat such a response as a heartbeat.
	WantsMessage bool `json:"wants_message,omitempty"`
}

// attachment carries the message whose digest is being signed, for approvers to review. It is empty if the relay does
// not have the message.
type attachment struct {
	Message []byte `json:"message,omitempty"`
}

var errTooLong = errors.New("the message is too long for the PKCS #11 relay")

// encode returns message as JSON, prefixed with its 4-byte big-endian length. It fails if the JSON exceeds limit bytes.
func encode(message any, limit int) ([]byte, error) {
	body, err := json.Marshal(message)
	if err != nil {
		return nil, err
	}
	if len(body) > limit {
		return nil, fmt.Errorf("%w: %d bytes, but the limit is %d", errTooLong, len(body), limit)
	}
	return append(binary.BigEndian.AppendUint32(nil, uint32(len(body))), body...), nil
}

// readMessage reads one length-prefixed message of at most limit bytes and returns its body. It allocates memory as
// the bytes arrive, so a peer cannot force a large allocation merely by announcing a large length.
func readMessage(from io.Reader, limit int) ([]byte, error) {
	var length uint32
	if err := binary.Read(from, binary.BigEndian, &length); err != nil {
		return nil, err
	}
	if int64(length) > int64(limit) {
		return nil, fmt.Errorf("%w: %d bytes, but the limit is %d", errTooLong, length, limit)
	}
	body, err := io.ReadAll(io.LimitReader(from, int64(length)))
	if err == nil && len(body) < int(length) {
		err = io.ErrUnexpectedEOF
	}
	return body, err
}

// parseRequest decodes and validates a request. It rejects unknown fields, because a newer relay may depend on them.
// It also rejects an overlong Program or Text, and any bytes after the JSON value.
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
		return r, &api.Error{Code: api.CodeBadRequest,
			Message: "internal error: the PKCS #11 relay's request is malformed"}
	}
	return r, nil
}

func unsupported(format string, args ...any) *api.Error {
	return &api.Error{Code: api.CodeUnsupported, Message: "the agent does not support " + fmt.Sprintf(format, args...),
		Hint: hints.For(cause.AgentOutdated)}
}
