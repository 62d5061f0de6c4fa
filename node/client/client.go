// Package client creates and uses the keys of a cluster through its HTTP API. It is for programs that need
// keys but do not embed a node; those that do use package node. Its API is stable.
//
// Start with [ReadClusterFile] and [New], then [Client.Key]. A [Key] is a crypto.Signer whose
// private half stays in the custodians' devices. Every route of package api has a method with
// the name of its constant, such as [Client.KeyRotate]. [Client.Do] describes their retries and errors.
//
// Guaranteed: the client trusts a server only by a pinned fingerprint, over TLS 1.3. A change
// carries a request ID, so that trying it again at the next address does not make it twice. A
// request with a PIN or a seal secret is sent once. A client that was made from a cluster file
// follows the cluster's members while it is used, and one node cannot make it drop the others
// ([Client.Refresh]). It writes no file unless [Config].File is set. Not guaranteed: that the list
// of members is up to date. The client trusts a removed member until others confirm the removal.
//
//	file, err := client.ReadClusterFile("cluster.json")
//	c, err := client.New(file.Config(own))
//	key, err := c.Key(ctx, "tables-2026")
//	signature, err := key.Sign(rand.Reader, digest, crypto.SHA256)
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
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/singleflight"

	"github.com/keycustodian/keycustodian/node/api"
)

// Config says how to reach a cluster and with which key.
type Config struct {
	// Addresses are the host:port of the members' APIs, which are tried in turn, or only the
	// unix:/path of a node's own socket.
	Addresses []string
	// Members are the fingerprints that a server may have: 64 hexadecimal
	// digits, the SHA-256 of its DER SubjectPublicKeyInfo. Not used on a
	// socket.
	Members []string
	// Cluster is the ID that the cluster must have when the list of members is refreshed;
	// empty accepts any cluster.
	Cluster string
	// Incarnation and Changes are those of the cluster file from which Addresses and Members
	// are. [Client.Refresh] accepts no older list. Zero accepts any.
	//
	// With an Incarnation and a Key, the client refreshes its members in the background: when an
	// answer announces a change, and at the first answer after ten minutes. With an [SSHAgentKey]
	// it does so only if it writes File.
	Incarnation, Changes uint64
	// Key is the caller's own: Ed25519, ECDSA or RSA. Nil on a socket, and for routes that
	// need no client key. It may be a crypto.MessageSigner, such as an [SSHAgentKey].
	Key crypto.Signer
	// Timeout of one try at one address; 0 is 150 seconds. A node answers within two minutes,
	// even where a device takes long to make a key. A dead connection is noticed in seconds,
	// whatever Timeout is.
	Timeout time.Duration
	// Approval says how requests ask for approvals, if the rule of a key demands them.
	Approval Approval
	// Dial makes the connection to one of Addresses, for a tunnel or a network in memory. The
	// client speaks TLS on it. Nil is TCP; not used on a socket.
	Dial func(ctx context.Context, address string) (net.Conn, error)
	// DialSocket, if set, makes the connections for an address unix:NAME, as Node.DialSocket does for a node in this
	// process. Secrets cross them unencrypted.
	DialSocket func(ctx context.Context) (net.Conn, error)
	// File is the path of the cluster file from which this Config was made, if the client is to keep
	// it up to date for the program's next start. The file's members then count in place of Members.
	// The client also writes files beside it, so it needs to write to the folder. It writes nothing
	// if Key is that of one of the file's operators, who refresh their files with nodectl.
	File string
}

func (c *Config) validate() error {
	if len(c.Addresses) == 0 {
		return errors.New("client: no address to ask")
	}
	for _, address := range c.Addresses {
		if path, ok := strings.CutPrefix(address, "unix:"); ok {
			if path == "" || len(c.Addresses) > 1 {
				return errors.New("client: a socket is given as unix:/path, and must be the only address")
			}
			return nil
		}
		if _, _, err := net.SplitHostPort(address); err != nil {
			return fmt.Errorf("client: address %.80q is not host:port", address)
		}
	}
	if len(c.Members) == 0 {
		return errors.New("client: no member's fingerprint is given: the client cannot tell whether a server is a member")
	}
	return nil
}

// withoutBlanks returns the addresses of a list that a person wrote: "a:7400, b:7400," has two.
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
	socket       string // path, or empty
	cluster      string
	timeout      time.Duration
	http         *http.Client
	direct       directPool         // has dial only for plain TCP on Linux, without links
	probe        *http.Client       // asks for signs of life
	probeGroup   singleflight.Group // one question for a sign of life at a time, by host
	probeDelay   time.Duration      // without an answer, before the first sign of life is asked for
	probeTimeout time.Duration      // the wait for a sign of life, and the pause between two
	routes       map[string]api.Route
	spread       spread
	links        *links // of a key in ssh-agent; nil for other keys
	approval     Approval
	file         string // path of the cluster file, or empty
	writesFile   bool
	refresher    refresher
	config       Config  // as given to New
	inProcess    Handler // set only by InProcess

	mu             sync.Mutex
	members        Pins
	fixedAddresses bool // the user chose the addresses, so they do not follow the members
	addresses      []string
	pins           map[Fingerprint]bool     // the keys of members, and those that follow from them
	noMajorityAt   time.Time                // when a look-up last found no node with a majority
	current        int                      // the address that answered last
	meanLatency    map[string]time.Duration // time that recent answers took on average, by route
	peakLatency    map[string]time.Duration // longest time that recent answers took, by call.latencyKey; only slow ones
}

// New makes a client. It connects at the first request.
func New(config Config) (*Client, error) {
	config.Addresses = withoutBlanks(config.Addresses)
	if err := config.validate(); err != nil {
		return nil, err
	}
	c := &Client{
		cluster: config.Cluster, timeout: config.Timeout, approval: config.Approval, config: config,
		members:   Pins{Cluster: api.Cluster{ID: config.Cluster, Incarnation: config.Incarnation, Changes: config.Changes}},
		addresses: append([]string(nil), config.Addresses...),
		routes:    map[string]api.Route{}, meanLatency: map[string]time.Duration{}, peakLatency: map[string]time.Duration{},
		probeDelay: probeDelay, probeTimeout: probeTimeout,
	}
	if c.timeout == 0 {
		c.timeout = 150 * time.Second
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
	if err := c.startMembers(config); err != nil {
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
		c.direct.dial = d.dial
	}
	return c, nil
}

// Handler carries out a request as [Client.Do] describes it.
type Handler func(ctx context.Context, route string, request, response any) (Answer, error)

// InProcess returns a client that gives each request to a handler, once. It has no connections and no members, so
// use only [Client.Do] and the methods for keys. The Transit port of a node calls the node's own routes this way.
func InProcess(handler Handler) *Client { return &Client{inProcess: handler} }

// For returns a new client with the same key and settings that asks and trusts only the members of cluster.
func (c *Client) For(cluster api.Cluster) (*Client, error) {
	config := (&ClusterFile{Cluster: cluster}).Config(c.config.Key)
	config.Timeout, config.Approval, config.Dial = c.config.Timeout, c.config.Approval, c.config.Dial
	return New(config)
}

// transportFor returns the transport for the requests of a caller with this key, which may be nil.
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
		return &linked{links: c.links, dialer: *d, own: *cert, alivePath: c.routes[api.HealthAlive].Path}, nil
	}
	d.clientCerts = []tls.Certificate{*cert}
	return d.transport(), nil
}

// refuseRedirect makes redirects an error: no route has any, and a request must go to no
// other server.
func refuseRedirect(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }

// Close closes idle connections. Those of an [SSHAgentKey] stay until that is closed. If the client
// is refreshing [Config].File, Close first waits for that, which gives up after five seconds.
func (c *Client) Close() {
	if c.inProcess == nil {
		c.refresher.wait(c.file != "")
		c.closeIdle()
	}
}

func (c *Client) closeIdle() {
	c.http.CloseIdleConnections()
	c.direct.close()
}

// Addresses returns the addresses in the order in which the next request tries them.
func (c *Client) Addresses() []string {
	c.mu.Lock()
	defer c.mu.Unlock()
	addresses := append(append([]string(nil), c.addresses[c.current:]...), c.addresses[:c.current]...)
	if c.links != nil {
		return c.links.openFirst(addresses)
	}
	return addresses
}

// Prefer makes requests try one of the client's addresses first, until another one answers in its place.
// It ignores any other address.
func (c *Client) Prefer(address string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for i, a := range c.addresses {
		if a == address {
			c.current = i
		}
	}
}
