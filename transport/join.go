package transport

import (
	"context"
	"crypto/ed25519"
	"crypto/hkdf"
	"crypto/sha256"
	"crypto/tls"
	"errors"
	"fmt"
	"slices"
	"time"
)

// This file implements both ends of the join protocol, with which a new node (the joiner) asks an
// existing member (the seed node) for admission to the cluster.
//
// The joiner has a join token, which contains a secret. It derives an Ed25519 key from the secret,
// and proves that it has the token by signing its request with that key. The cluster stores only
// the fingerprint of the public key, so a reader of the replicated log learns nothing that would
// let it join. A join connection carries one request and one response, each in a frame (a
// length-prefixed message).

const (
	// JoinTokenSecretSize is the length of a join token's secret, in bytes.
	JoinTokenSecretSize = 32

	// These labels separate the keys and signatures of this protocol from any others. They are
	// part of the wire format.
	joinTokenHKDFInfo = "keycustodian join token v1"
	joinExporterLabel = "EXPORTER-keycustodian-join"
	joinProofDomain   = "keycustodian join proof v1\x00"
)

// DeriveJoinTokenKey derives a join token's signing key from its secret, which must be
// [JoinTokenSecretSize] bytes long.
func DeriveJoinTokenKey(secret []byte) (ed25519.PrivateKey, error) {
	if len(secret) != JoinTokenSecretSize {
		return nil, fmt.Errorf("transport: invalid join token: secret must be %d bytes, got %d",
			JoinTokenSecretSize, len(secret))
	}
	seed, err := hkdf.Key(sha256.New, secret, nil /* salt */, joinTokenHKDFInfo, ed25519.SeedSize)
	if err != nil {
		return nil, fmt.Errorf("transport: token: %w", err)
	}
	defer clear(seed)
	return ed25519.NewKeyFromSeed(seed), nil
}

// JoinTokenFingerprint returns the fingerprint of the public key that is derived from a join
// token's secret. The fingerprint identifies the token in the replicated state.
func JoinTokenFingerprint(secret []byte) (Fingerprint, error) {
	key, err := DeriveJoinTokenKey(secret)
	if err != nil {
		return Fingerprint{}, err
	}
	defer clear(key)
	return FingerprintOf(key.Public())
}

// A JoinRequest is a request whose signature has been verified. The joiner has proven that it holds
// both its node key and the key of the token.
//
// Anybody can invent a token and sign with it, so the handler must still check that
// TokenFingerprint belongs to a token that the cluster issued, and that is unused and unexpired.
type JoinRequest struct {
	Peer             Fingerprint // fingerprint of the joiner's node key
	TokenFingerprint Fingerprint // identifies the join token; see JoinTokenFingerprint
	Body             []byte      // JoinAttempt.Body, at most MaxBodySize bytes
}

// A JoinHandler decides on a join request. It returns a response body of at most [MaxBodySize]
// bytes, or an error, which the joiner receives as a [RemoteError].
type JoinHandler func(ctx context.Context, request JoinRequest) ([]byte, error)

// HandleJoin sets the handler for join requests. While the handler is nil, as it is initially,
// requests are refused with [CodeJoinDisabled].
func (s *Server) HandleJoin(handler JoinHandler) {
	if handler == nil {
		s.joinHandler.Store(nil)
		return
	}
	s.joinHandler.Store(&handler)
}

// A JoinAttempt holds the parameters of a call to [Join].
type JoinAttempt struct {
	Network     Network   // if nil, TCP() is used
	Identity    *Identity // the joiner's node key, which will identify it as a member
	Seed        Peer      // the member to contact, as specified in the join token
	TokenSecret []byte    // the join token's secret, JoinTokenSecretSize bytes
	Body        []byte    // passed to the seed node's JoinHandler; at most MaxBodySize bytes
}

// wireJoinRequest is the CBOR message that the joiner sends.
type wireJoinRequest struct {
	TokenPublicKey []byte `cbor:"1,keyasint"` // Ed25519 public key, 32 bytes
	Signature      []byte `cbor:"2,keyasint"` // signature of joinProofMessage, 64 bytes
	Body           []byte `cbor:"3,keyasint"`
}

// wireJoinResponse is the CBOR message with which the seed node responds.
type wireJoinResponse struct {
	Code    string `cbor:"1,keyasint"` // RemoteError.Code, or empty on success
	Message string `cbor:"2,keyasint"` // RemoteError.Message
	Body    []byte `cbor:"3,keyasint"`
}

// joinProofMessage returns the message that the joiner signs with the token's key. It includes the
// result of [joinChannelBinding], so the signature cannot be replayed on another connection. It also
// includes the fingerprint of the joiner's node key, so that the signature is valid only for that key.
// The binding alone would not identify the key, because it does not depend on the joiner's certificate.
func joinProofMessage(binding []byte, joiner Fingerprint, body []byte) []byte {
	digest := sha256.Sum256(body)
	return slices.Concat([]byte(joinProofDomain), binding, joiner[:], digest[:])
}

// joinChannelBinding returns 32 bytes that are unique to the TLS session of conn, and that both
// ends can compute (RFC 8446, section 7.5).
func joinChannelBinding(conn *tls.Conn) ([]byte, error) {
	const bindingSize = 32
	state := conn.ConnectionState()
	return state.ExportKeyingMaterial(joinExporterLabel, nil /* context */, bindingSize)
}

// Join sends a join request to the seed node and returns the body of its response. It verifies the
// seed node's key before it sends the request, and never sends the token's secret.
//
// If the seed node responds with a refusal, the error is a *[RemoteError]. If a different key is
// presented at the seed node's address, the error wraps a *[FingerprintError].
func Join(ctx context.Context, attempt JoinAttempt) ([]byte, error) {
	response, err := doJoin(ctx, attempt)
	var remoteErr *RemoteError
	if err != nil && !errors.As(err, &remoteErr) {
		return nil, fmt.Errorf("transport: join at %s: %w", attempt.Seed.Addr, err)
	}
	return response, err
}

// doJoin implements [Join], which adds the address to errors other than a *[RemoteError].
func doJoin(ctx context.Context, attempt JoinAttempt) ([]byte, error) {
	if len(attempt.Body) > MaxBodySize {
		return nil, ErrTooLarge
	}
	key, err := DeriveJoinTokenKey(attempt.TokenSecret)
	if err != nil {
		return nil, err
	}
	defer clear(key)

	network := attempt.Network
	if network == nil {
		network = TCP()
	}
	dialCtx, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	rawConn, err := network.Dial(dialCtx, attempt.Seed.Addr)
	if err != nil {
		return nil, err
	}
	defer rawConn.Close()
	stopAutoClose := context.AfterFunc(ctx, func() { rawConn.Close() }) // interrupts blocked I/O
	defer stopAutoClose()
	conn := tls.Client(rawConn, clientTLSConfig(attempt.Identity, attempt.Seed, protocolJoin))
	if err := conn.HandshakeContext(dialCtx); err != nil {
		return nil, err
	}

	request, err := signJoinRequest(conn, key, attempt)
	if err != nil {
		return nil, err
	}
	if err := writeFrame(conn, request); err != nil {
		return nil, err
	}

	// The limit allows for both a body and an error.
	frame, err := readFrame(conn, maxJoinFrameSize+maxErrorFrameSize)
	if ctx.Err() != nil {
		return nil, ctx.Err() // more informative than the error from the closed connection
	}
	if err != nil {
		return nil, err
	}
	return parseJoinResponse(frame)
}

// signJoinRequest returns the encoded request for attempt, with a signature that is valid only on conn.
func signJoinRequest(conn *tls.Conn, tokenKey ed25519.PrivateKey, attempt JoinAttempt) ([]byte, error) {
	binding, err := joinChannelBinding(conn)
	if err != nil {
		return nil, err
	}
	message := joinProofMessage(binding, attempt.Identity.fingerprint, attempt.Body)
	return encodeCBOR(wireJoinRequest{
		TokenPublicKey: tokenKey.Public().(ed25519.PublicKey),
		Signature:      ed25519.Sign(tokenKey, message),
		Body:           attempt.Body,
	})
}

// parseJoinResponse decodes and validates the seed node's response. It returns the body, or a
// *[RemoteError] if the seed node refused the request.
func parseJoinResponse(frame []byte) ([]byte, error) {
	var response wireJoinResponse
	if err := strictDecMode().Unmarshal(frame, &response); err != nil {
		return nil, fmt.Errorf("invalid join response: %w", err)
	}
	switch {
	case len(response.Body) > MaxBodySize || len(response.Message) > maxErrorMessageLen:
		return nil, errors.New("invalid join response: body or error message is too long")
	case response.Code == "":
		return response.Body, nil
	case !isValidName(response.Code, maxErrorCodeLen):
		return nil, errors.New("invalid join response: malformed error code")
	}
	return nil, &RemoteError{response.Code, response.Message}
}

// serveJoin reads one join request from conn, sends the response and closes conn. rawConn is the
// connection below TLS, and joiner is the fingerprint of the caller's key.
func (s *Server) serveJoin(rawConn *trackedConn, conn *tls.Conn, joiner Fingerprint) {
	defer conn.Close()

	// Anybody can get this far, and a request can be large. To bound memory use, unverifiedJoins limits
	// how many requests are read at once: each needs one of its slots. If no slot is free, acquire closes
	// the oldest connection that has one, so stalled callers cannot block others.
	slot, err := s.unverifiedJoins.acquire(s.ctx, rawConn, hostOf(rawConn.RemoteAddr()))
	if err != nil {
		return
	}
	conn.SetDeadline(time.Now().Add(joinStepTimeout))
	request, err := readJoinRequest(conn, joiner)
	slot.release()
	if err != nil {
		s.refuseJoin(conn, joiner, err)
		return
	}

	body, err := s.runJoinHandler(request)
	if err != nil {
		s.refuseJoin(conn, joiner, err)
		return
	}
	writeJoinResponse(conn, wireJoinResponse{Body: body})
}

// refuseJoin logs err and sends it to the joiner.
func (s *Server) refuseJoin(conn *tls.Conn, joiner Fingerprint, err error) {
	remoteErr := toRemoteError(err)
	s.config.Logger.Info("join refused", "peer", joiner.String(), "from", conn.RemoteAddr().String(), "error", err)
	writeJoinResponse(conn, wireJoinResponse{Code: remoteErr.Code, Message: remoteErr.Message})
}

// writeJoinResponse sends response. It ignores errors, because the connection is closed next in any case.
func writeJoinResponse(conn *tls.Conn, response wireJoinResponse) {
	data, err := encodeCBOR(response)
	if err != nil {
		return
	}
	conn.SetDeadline(time.Now().Add(joinStepTimeout))
	writeFrame(conn, data)
}

// readJoinRequest reads a join request from conn and verifies its signature.
func readJoinRequest(conn *tls.Conn, joiner Fingerprint) (JoinRequest, error) {
	frame, err := readFrame(conn, maxJoinFrameSize)
	switch {
	case errors.Is(err, errFrameTooLarge):
		return JoinRequest{}, &RemoteError{CodeTooLarge, "malformed request: the join request is larger than 1 MiB"}
	case err != nil:
		return JoinRequest{}, &RemoteError{CodeMalformed, "the join request is truncated; check the network and retry"}
	}
	binding, err := joinChannelBinding(conn)
	if err != nil {
		return JoinRequest{}, err
	}
	return verifyJoinRequest(frame, binding, joiner)
}

// verifyJoinRequest decodes a join request and verifies that it was signed for this joiner and this
// channel binding.
func verifyJoinRequest(frame, binding []byte, joiner Fingerprint) (JoinRequest, error) {
	var request wireJoinRequest
	if err := strictDecMode().Unmarshal(frame, &request); err != nil {
		return JoinRequest{}, &RemoteError{CodeMalformed, "the join request is malformed"}
	}
	if len(request.TokenPublicKey) != ed25519.PublicKeySize ||
		len(request.Signature) != ed25519.SignatureSize ||
		len(request.Body) > MaxBodySize {
		return JoinRequest{}, &RemoteError{CodeMalformed,
			"malformed request: the join request has a field with an invalid length"}
	}
	if !ed25519.Verify(request.TokenPublicKey, joinProofMessage(binding, joiner, request.Body), request.Signature) {
		return JoinRequest{}, &RemoteError{CodeBadProof, "the join token's signature is not valid for this connection"}
	}
	tokenFingerprint, err := FingerprintOf(ed25519.PublicKey(request.TokenPublicKey))
	if err != nil {
		return JoinRequest{}, err
	}
	return JoinRequest{Peer: joiner, TokenFingerprint: tokenFingerprint, Body: request.Body}, nil
}

// runJoinHandler calls the join handler and returns its result. At most maxConcurrentJoins handlers
// run at once. A request is refused with [CodeBusy] if maxWaitingJoins others are already waiting,
// or if its turn does not come within joinStepTimeout.
func (s *Server) runJoinHandler(request JoinRequest) ([]byte, error) {
	handler := s.joinHandler.Load()
	if handler == nil {
		return nil, &RemoteError{CodeJoinDisabled,
			"the contacted node is not currently accepting join requests; it may still be starting, so try again"}
	}

	// There are two semaphores. verifiedJoins counts the requests that are waiting or running, and is
	// acquired without blocking. runningJoins counts only the running ones, and the request waits for it.
	busyErr := &RemoteError{CodeBusy, "too many nodes are joining at once; try again"}
	select {
	case s.verifiedJoins <- struct{}{}:
		defer func() { <-s.verifiedJoins }()
	default:
		return nil, busyErr
	}
	select {
	case s.runningJoins <- struct{}{}:
		defer func() { <-s.runningJoins }()
	case <-time.After(joinStepTimeout):
		return nil, busyErr
	case <-s.ctx.Done():
		return nil, &RemoteError{CodeUnavailable, "the contacted node is shutting down; try again when it is back"}
	}

	ctx, cancel := context.WithTimeout(s.ctx, handlerTimeout)
	defer cancel()
	body, err := (*handler)(ctx, request)
	if err == nil && len(body) > MaxBodySize {
		err = &RemoteError{CodeTooLarge, "internal error: the response is larger than 1 MiB"}
	}
	return body, err
}
