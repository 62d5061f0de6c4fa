package proctest

import (
	"context"
	"io"
	"net"
	"net/http"
	"regexp"
	"strings"
)

// Lines of a node's metrics.
var (
	RaftTerm   = regexp.MustCompile(`(?m)^keycustodian_raft_term (\S+)$`)
	RaftLeader = regexp.MustCompile(`(?m)^keycustodian_raft_leader 1$`)
)

// Metrics returns the metrics that the node serves on its socket.
func (n *Node) Metrics(ctx context.Context) (string, error) {
	over := &http.Transport{DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "unix", strings.TrimPrefix(n.Socket(), "unix:"))
	}}
	defer over.CloseIdleConnections()
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://socket/metrics", nil)
	if err != nil {
		return "", err
	}
	response, err := over.RoundTrip(request)
	if err != nil {
		return "", err
	}
	defer response.Body.Close()
	content, err := io.ReadAll(response.Body)
	return string(content), err
}
