package transport

import (
	"context"
	"errors"
	"io"
	"net/http"
	"strings"
)

// This file implements the server side of peer RPC, the request-response protocol between members.
// A request is a POST to "/METHOD". The response has status 200 and the body that the method's
// Handler returned, or status 422 and a CBOR-encoded RemoteError.

// serveHTTP serves one peer RPC request.
func (p *Peers) serveHTTP(w http.ResponseWriter, r *http.Request) {
	// The HTTP server's ConnContext hook stores the fingerprint that the TLS handshake established.
	from, _ := r.Context().Value(callerContextKey{}).(Fingerprint)
	response, err := p.dispatch(r, from)
	w.Header().Set("Content-Type", "application/octet-stream")
	switch {
	case err != nil:
		writeErrorResponse(w, err)
	case len(response) > MaxBodySize:
		writeErrorResponse(w, &RemoteError{CodeTooLarge, "the response is larger than 1 MiB"})
	default:
		w.Write(response)
	}
}

// writeErrorResponse sends err to the calling member as a [RemoteError].
func writeErrorResponse(w http.ResponseWriter, err error) {
	body, encodingErr := encodeError(toRemoteError(err))
	if encodingErr != nil {
		body = nil // the status alone still reports a failure
	}
	w.WriteHeader(http.StatusUnprocessableEntity)
	w.Write(body)
}

// dispatch validates a request from the given caller, reads its body, and returns the result of the
// method's handler.
func (p *Peers) dispatch(r *http.Request, from Fingerprint) ([]byte, error) {
	method := strings.TrimPrefix(r.URL.Path, "/")
	handler, err := p.acquireHandler(from, method)
	if err != nil {
		return nil, err
	}
	defer p.activeHandlers.Done()

	if r.Method != http.MethodPost || r.URL.RawQuery != "" {
		return nil, &RemoteError{CodeMalformed,
			"malformed request: a peer request must be a POST without a query string"}
	}
	body, err := io.ReadAll(http.MaxBytesReader(nil /* ResponseWriter */, r.Body, MaxBodySize))
	var tooLargeErr *http.MaxBytesError
	if errors.As(err, &tooLargeErr) {
		return nil, &RemoteError{CodeTooLarge, "the request is larger than 1 MiB"}
	}
	if err != nil {
		return nil, &RemoteError{CodeMalformed, "the request is truncated"}
	}

	ctx, cancel := context.WithTimeout(r.Context(), handlerTimeout)
	defer cancel()
	return handler(ctx, from, body)
}

// acquireHandler checks that from is a member, and returns the handler for method. It counts the handler
// as running, so that [Peers.close] waits for it. Unless there is an error, the caller must call
// p.activeHandlers.Done.
func (p *Peers) acquireHandler(from Fingerprint, method string) (Handler, error) {
	// Connections are long-lived, so the caller may have been removed since its handshake.
	if !p.server.config.Directory.IsMember(from) {
		return nil, &RemoteError{CodeNotMember, "the caller is not a member of the cluster"}
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.closed {
		return nil, &RemoteError{CodeUnavailable, "the node is shutting down"}
	}
	handler := p.handlers[method]
	if handler == nil {
		return nil, &RemoteError{
			CodeUnknownMethod,
			"the contacted node does not support this request: it is still starting, or runs an older version",
		}
	}
	p.activeHandlers.Add(1)
	return handler, nil
}
