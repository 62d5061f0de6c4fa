// Package client creates and uses the keys of a cluster through its HTTP API. It is for programs that need
// keys but do not embed a node; those that do use package node. Its API is stable.
//
// Start with [ReadClusterFile] and [New], then [Client.Key]. A [Key] is a crypto.Signer whose
// private key stays in the nodes' devices. Every route of package api has a method with
// the name of its constant, such as [Client.KeyRotate]. [Client.Do] describes their retries and errors.
//
//	file, err := client.ReadClusterFile("cluster.json")
//	c, err := client.New(file.Config(clientKey))
//	key, err := c.Key(ctx, "tables-2026")
//	signature, err := key.Sign(rand.Reader, digest, crypto.SHA256)
//
// The package makes these guarantees:
//
//   - Over the network, the client uses TLS 1.3, and trusts a server only by the pinned fingerprint of its key.
//   - A change (a request that modifies the cluster's state) carries a request ID, so that a retry at the next
//     address does not apply it twice.
//   - A request that contains a PIN or a seal secret is sent only once.
//   - A client that was created from a cluster file tracks membership changes while it is in use, and a single
//     node cannot make it drop the other members. See [Client.Refresh].
//   - The client writes no file unless [Config].File is set.
//
// The list of members can be out of date: the client trusts a removed member until others confirm the removal.
package client

import (
	"context"
	"crypto"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/http"
	"runtime"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/singleflight"

	"github.com/keycustodian/keycustodian/node/api"
)

// Config specifies how a [Client] connects and authenticates to a cluster. [ClusterFile.Config] returns one.
type Config struct {
	// Addresses lists the host:port of each member's API. The client tries them in turn. To use a node's
	// local socket instead, set unix:/path as the only address.
	Addresses []string
	// Members lists the fingerprints of the trusted server keys. Each is the SHA-256 of the key's DER
	// SubjectPublicKeyInfo, as 64 hexadecimal digits. It is ignored for a Unix socket.
	Members []string
	// Cluster is the ID that the cluster must have when the list of members is refreshed. If it is empty,
	// any cluster is accepted.
	Cluster string
	// Incarnation and Changes are the version of the member list in Addresses and Members, as recorded in the
	// cluster file. [Client.Refresh] rejects an older list. If they are zero, it accepts any.
	//
	// If Incarnation and Key are set, the client refreshes its members in the background, both when a
	// response announces a change and at the first response after ten minutes. With an [SSHAgentKey],
	// it does so only if it writes File.
	Incarnation, Changes uint64
	// Key is the Ed25519, ECDSA or RSA key that authenticates the caller. It may be a crypto.MessageSigner,
	// such as an [SSHAgentKey]. Leave it nil for a Unix socket, and for routes that need no client key.
	Key crypto.Signer
	// Timeout limits one attempt at one address. Zero means 150 seconds, since a node responds within two
	// minutes, and 390 seconds to create or rotate a key, since a node allows six minutes for an RSA key. A dead
	// connection or a hung node is detected within seconds, regardless of Timeout.
	Timeout time.Duration
	// Approval configures the requests for keys that have an approval rule.
	Approval Approval
	// Dial, if set, replaces TCP for connections to Addresses, for example with a tunnel or an in-memory
	// network. The client runs TLS over the connection. Dial is ignored for a Unix socket.
	Dial func(ctx context.Context, address string) (net.Conn, error)
	// DialSocket, if set, opens the connections for an address unix:NAME. Use Node.DialSocket to reach a node in
	// this process. Secrets are sent over these connections unencrypted.
	DialSocket func(ctx context.Context) (net.Conn, error)
	// File, if set, is the path of the cluster file from which this Config was created. The client keeps that
	// file up to date for the program's next start, and trusts the file's members instead of Members.
	// It also creates files next to it, so the directory must be writable. If Key belongs to one of the
	// file's operators, the client saves only confirmed removals of members. Operators add members with nodectl.
	File string

	listed []string // the addresses in the cluster file, if [ClusterFile.Config] created this Config
}

func (c *Config) validate() error {
	if len(c.Addresses) == 0 {
		return errors.New("client: at least one node address is required: set Config.Addresses")
	}
	for _, address := range c.Addresses {
		if path, ok := strings.CutPrefix(address, "unix:"); ok {
			if path == "" || len(c.Addresses) > 1 {
				return errors.New(
					"client: a socket address must have the form unix:/path; " +
						"it cannot be combined with other addresses")
			}
			return nil
		}
		if _, _, err := net.SplitHostPort(address); err != nil {
			return fmt.Errorf("client: address %.80q must have the form host:port", address)
		}
	}
	if len(c.Members) == 0 {
		return errors.New("client: at least one member fingerprint is required to verify the server's identity: " +
			"set Config.Members from the cluster file")
	}
	return nil
}

// withoutBlanks trims the addresses and drops empty ones, which result from splitting a list like "a:7400, b:7400,".
func withoutBlanks(addresses []string) []string {
	var trimmed []string
	for _, address := range addresses {
		if address = strings.TrimSpace(address); address != "" {
			trimmed = append(trimmed, address)
		}
	}
	return trimmed
}

// Client sends requests to a cluster. It is safe for concurrent use.
type Client struct {
	socket    string // the path of the Unix socket, or empty
	cluster   string
	timeout   time.Duration
	routes    map[string]api.Route
	approval  Approval
	config    Config  // as passed to New
	inProcess Handler // set only by InProcess

	http     *http.Client
	direct   directPool // faster connections that bypass http; only for TCP on Linux, and not for a key in ssh-agent
	links    *linkPool  // the shared connections of a key in ssh-agent; nil for other keys
	balancer balancer   // spreads key operations over the nodes

	// While a request waits for its response, liveness probes check that the node is still running.
	probe        *http.Client
	probeGroup   singleflight.Group // allows one probe at a time for each address
	probeDelay   time.Duration      // the wait before the first probe; tests override it
	probeTimeout time.Duration      // how long a node has to respond to a probe; tests override it

	file       string    // path of the cluster file, or empty
	writesFile bool      // every refresh is saved to file; false for an operator, whose client saves only removals
	refresher  refresher // refreshes members in the background

	mu             sync.Mutex // guards the fields below
	members        Pins
	givenAddresses []string // the addresses that the user chose, if any; only an explicit refresh drops them
	fixedAddresses bool     // the members' addresses are not added to givenAddresses
	addresses      []string
	trustedKeys    map[Fingerprint]bool     // the trusted server keys: the members', and their verified rotations
	noQuorumAt     time.Time                // when a lookup last found no node with a quorum
	preferred      int                      // the index of the address to try first
	avoidUntil     map[string]time.Time     // the addresses to try last, because their nodes seem to hang
	meanLatency    map[string]time.Duration // a moving average, by route
	peakLatency    map[string]time.Duration // a decaying maximum, by call.latencyKey; only for slow calls
}

// New returns a client for the given configuration. The client does not connect until its first request.
func New(config Config) (*Client, error) {
	config.Addresses = withoutBlanks(config.Addresses)
	if err := config.validate(); err != nil {
		return nil, err
	}
	c := &Client{
		cluster: config.Cluster, timeout: config.Timeout, approval: config.Approval, config: config,
		members: Pins{
			Cluster: api.Cluster{ID: config.Cluster, Incarnation: config.Incarnation, Changes: config.Changes},
		},
		addresses: append([]string(nil), config.Addresses...), routes: map[string]api.Route{},
		meanLatency: map[string]time.Duration{}, peakLatency: map[string]time.Duration{},
		probeDelay: probeDelay, probeTimeout: probeTimeout, avoidUntil: map[string]time.Time{},
	}
	if c.timeout == 0 {
		c.timeout = defaultTimeout
	}
	for _, route := range api.Routes() {
		c.routes[route.Name] = route
	}
	if path, ok := strings.CutPrefix(config.Addresses[0], "unix:"); ok {
		c.socket = path
		c.http = &http.Client{Transport: socketTransport(path, config.DialSocket), CheckRedirect: refuseRedirect}
		c.probe = &http.Client{Transport: socketTransport(path, config.DialSocket), CheckRedirect: refuseRedirect}
		return c, nil
	}

	if err := c.initMembers(config); err != nil {
		return nil, err
	}
	d := &dialer{connect: config.Dial, pinned: c.pinned}
	if d.connect == nil {
		d.connect = func(ctx context.Context, address string) (net.Conn, error) {
			return (&net.Dialer{}).DialContext(ctx, "tcp", address)
		}
	}
	d.pinRotatedKey = func(ctx context.Context, address string, shown Fingerprint) bool {
		return c.pinRotatedKey(ctx, d, address, shown)
	}
	transport, err := c.transportFor(config.Key, d)
	if err != nil {
		return nil, err
	}
	c.http = &http.Client{Transport: transport, CheckRedirect: refuseRedirect}
	c.probe = &http.Client{Transport: d.probeTransport(), CheckRedirect: refuseRedirect}
	if config.Dial == nil && c.links == nil && runtime.GOOS == "linux" {
		c.direct.dial = d.dial // enables direct connections
	}
	return c, nil
}

// Handler serves the requests of an [InProcess] client. Its arguments and results are those of [Client.Do].
type Handler func(ctx context.Context, route string, request, response any) (Answer, error)

// InProcess returns a client that passes each request to handler, without retries. It has no connections and no
// members, and does not send secrets or stream responses. A node's Transit port and a program that embeds a node call
// the node's routes this way.
func InProcess(handler Handler) *Client { return &Client{inProcess: handler} }

// For returns a new client that contacts and trusts only the members of cluster. It has the same Key, Timeout,
// Approval and Dial as c.
func (c *Client) For(cluster api.Cluster) (*Client, error) {
	config := (&ClusterFile{Cluster: cluster}).Config(c.config.Key)
	config.Timeout, config.Approval, config.Dial = c.config.Timeout, c.config.Approval, c.config.Dial
	return New(config)
}

// transportFor returns a transport that authenticates with key, or an anonymous one if key is nil. It sets c.links
// for a key in ssh-agent, and d.clientCerts for any other key.
func (c *Client) transportFor(key crypto.Signer, d *dialer) (http.RoundTripper, error) {
	if key == nil {
		return d.transport(), nil
	}
	cert, err := certificateFor(key)
	if err != nil {
		return nil, err
	}
	if inAgent, ok := key.(*SSHAgentKey); ok {
		c.links = &inAgent.links
		return &linkTransport{linkPool: c.links, dialer: *d, cert: *cert,
			alivePath: c.routes[api.HealthAlive].Path}, nil
	}
	d.clientCerts = []tls.Certificate{*cert}
	return d.transport(), nil
}

// refuseRedirect stops an http.Client from following redirects. No route redirects, and a request must not
// reach any other server.
func refuseRedirect(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }

// Close closes idle connections. The connections of an [SSHAgentKey] stay open until the key is closed. If the
// client is refreshing [Config].File, Close first waits for the refresh, which times out after five seconds.
func (c *Client) Close() {
	if c.inProcess == nil {
		finishRefresh := c.file != "" // without a file to save, the refresh is cancelled
		c.refresher.wait(finishRefresh)
		c.closeIdle()
	}
}

func (c *Client) closeIdle() {
	c.http.CloseIdleConnections()
	c.direct.close()
}

// Addresses returns the addresses in the order in which the next request tries them. With an [SSHAgentKey], those
// with an open connection come first, because a new connection requires a signature from ssh-agent. The addresses of
// nodes that recently seemed to hang come last.
func (c *Client) Addresses() []string {
	c.mu.Lock()
	defer c.mu.Unlock()
	addresses := append(append([]string(nil), c.addresses[c.preferred:]...), c.addresses[:c.preferred]...)
	if len(c.givenAddresses) > 0 { // fail over to the given addresses first, since the others may be unreachable
		isNotGiven := func(address string) bool { return !slices.Contains(c.givenAddresses, address) }
		given := slices.DeleteFunc(slices.Clone(addresses[1:]), isNotGiven)
		others := slices.DeleteFunc(slices.Clone(addresses[1:]), func(a string) bool { return !isNotGiven(a) })
		addresses = slices.Concat(addresses[:1], given, others)
	}
	if c.links != nil {
		addresses = c.links.openFirst(addresses)
	}
	return c.avoidedLastLocked(addresses)
}

// Prefer makes requests try address first, until another address responds in its place or its node seems to
// hang. It does nothing if address is not one of the client's addresses.
func (c *Client) Prefer(address string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for i, a := range c.addresses {
		if a == address {
			c.preferred = i
			delete(c.avoidUntil, address)
		}
	}
}
