package auditsink

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"time"
)

// Syslog has no acknowledgements, so a successful write does not prove that the daemon has read a line.
// This file reduces the risk of losing lines in three ways, at the cost of occasional duplicates:
//
//   - On Linux, a write over TCP waits until the peer's kernel has acknowledged the data.
//   - The most recent lines on a stream are buffered, and are replayed on the next connection.
//   - If the peer closes a TCP connection soon after accepting it, the next connection must survive a
//     probation period before it is used.

const (
	appName      = "keycustodian-audit"
	severityInfo = 6
	// rejectionWindow is how long to wait for a server to reject a new connection. A write can succeed on a
	// connection that is about to be rejected: the server's kernel acknowledges data by itself, and a TLS 1.3
	// server checks the client's certificate only after the client has finished its handshake.
	rejectionWindow = 250 * time.Millisecond
	// minHealthyLifetime is how long a TCP connection must last for its closure not to count as a failure.
	minHealthyLifetime = 10 * time.Second
	// maxReplayBytes limits the replay buffer. The last batch is retained even if it exceeds the limit.
	maxReplayBytes = 512 << 10
	// ackPollInterval is how often the kernel is polled for data that the peer has not acknowledged.
	ackPollInterval = time.Millisecond
)

var errClosed = errors.New("the syslog daemon closed the connection; the node reconnects automatically")

var facilities = map[string]int{
	"user": 1, "daemon": 3, "auth": 4, "authpriv": 10,
	"local0": 16, "local1": 17, "local2": 18, "local3": 19, "local4": 20, "local5": 21, "local6": 22, "local7": 23,
}

// syslog is a [Destination] that sends each line as one message. It uses the RFC 5424 format over the
// network, and the traditional format on a local socket, because journald parses only that format.
type syslog struct {
	network, address string // network is unix, udp, tcp or tls
	tlsFiles         tlsFiles
	priority         int
	host             string

	conn *syslogConn // nil while disconnected
	// replay holds the most recent lines written to a stream, because the daemon may exit before reading them.
	replay         [][]byte
	replayedLines  int // the number of lines at the start of replay that have already been replayed
	lastBatchLines int // the number of lines at the end of replay that form the latest batch
	replayBytes    int // the total size of the lines in replay
	// probation is how long a new connection must stay open before lines are written to it.
	// See extendProbation.
	probation time.Duration
}

// syslogConn is one connection to the daemon.
type syslogConn struct {
	net.Conn
	raw         net.Conn      // the underlying connection, without TLS
	stream      bool          // false if each write is one datagram
	done        chan struct{} // closed when a stream has failed or either side has closed it
	closeErr    error         // why the stream ended; valid once done is closed
	lifetime    time.Duration // how long the stream was open; valid once done is closed
	connectedAt time.Time
	established bool // a batch has been sent successfully
}

// newSyslog returns the destination for a syslog URL, and its name, which is the normalised address.
func newSyslog(u *url.URL, opts options, host string) (name string, _ *syslog, err error) {
	facility, ok := facilities[cmp.Or(opts["facility"], "authpriv")]
	if !ok {
		return "", nil, errors.New("the facility must be authpriv, auth, daemon, user, or local0 to local7")
	}
	if u.RawQuery != "" {
		return "", nil, errors.New("options must follow # in the URL, not ?")
	}

	s := &syslog{priority: facility<<3 | severityInfo, host: host}
	if u.Scheme == "syslog" {
		if u.Host != "" || u.Opaque != "" {
			return "", nil, errors.New(
				"use syslog: or syslog:/SOCKET for this machine, or syslog+tls://HOST for a remote server")
		}
		s.network, s.address = "unix", filepath.Clean(cmp.Or(u.Path, "/dev/log"))
		return "syslog:" + s.address, s, opts.rejectUnknown("facility")
	}

	if err := checkHost(u); err != nil {
		return "", nil, err
	}
	if u.Path != "" && u.Path != "/" {
		return "", nil, errors.New("the URL must not have a path")
	}
	port, known := "514", []string{"facility"}
	s.network = u.Scheme[len("syslog+"):]
	if s.network == "tls" {
		port, known = "6514", append(known, "ca", "cert", "key")
	}
	if err := opts.rejectUnknown(known...); err != nil {
		return "", nil, err
	}
	s.address = net.JoinHostPort(u.Hostname(), cmp.Or(u.Port(), port))
	s.tlsFiles, err = opts.tlsFiles()
	return u.Scheme + "://" + s.address, s, err
}

// Send implements [Destination]. If an established connection fails, Send reconnects once, unless ctx
// is done or it was a short-lived TCP connection.
func (s *syslog) Send(ctx context.Context, lines [][]byte) error {
	conn := s.conn
	if conn == nil || !conn.established {
		return s.sendOnNewConn(ctx, lines)
	}
	err := s.write(ctx, lines) // closes conn on failure
	if err == nil {
		s.bufferForReplay(lines)
		return nil
	}
	if ctx.Err() != nil {
		return err
	}
	if s.wasShortLived(conn) {
		s.extendProbation(conn.lifetime)
		return s.shortLivedError(err)
	}
	// The daemon was restarted since the last batch, or has closed an idle connection.
	s.dropDelivered(conn)
	return s.sendOnNewConn(ctx, lines)
}

// sendOnNewConn sends lines as the first batch of a connection. It connects unless a cancelled call has left
// such a connection open.
func (s *syslog) sendOnNewConn(ctx context.Context, lines [][]byte) error {
	if s.conn == nil {
		if err := s.connect(ctx); err != nil {
			return err
		}
	}
	conn := s.conn
	if err := s.sendFirstBatch(ctx, lines); err != nil {
		if ctx.Err() != nil {
			return err
		}
		s.Close()
		if s.wasShortLived(conn) {
			s.extendProbation(conn.lifetime)
			return s.shortLivedError(err)
		}
		return err
	}
	conn.established = true
	s.probation = 0
	s.replayedLines = len(s.replay)
	s.bufferForReplay(lines)
	return nil
}

// usesTCP reports whether the daemon is reached over TCP, with or without TLS.
func (s *syslog) usesTCP() bool { return s.network == "tcp" || s.network == "tls" }

// sendFirstBatch waits for the probation to pass, and then sends the replay buffer followed by lines. Over
// TCP, it then gives the server time to reject the connection. If ctx is done during the probation, the
// connection stays open for the next call.
func (s *syslog) sendFirstBatch(ctx context.Context, lines [][]byte) error {
	conn := s.conn
	if left := s.probation - time.Since(conn.connectedAt); left > 0 {
		if err := conn.sleep(ctx, left); err != nil {
			return err
		}
	}
	if err := s.write(ctx, slices.Concat(s.replay, lines)); err != nil || !s.usesTCP() {
		return err
	}
	return conn.sleep(ctx, rejectionWindow)
}

// wasShortLived reports whether conn, which must be closed, was a TCP connection that lasted less than
// minHealthyLifetime.
func (s *syslog) wasShortLived(conn *syslogConn) bool {
	if !s.usesTCP() {
		return false
	}
	<-conn.done
	return conn.lifetime < minHealthyLifetime
}

// extendProbation makes the probation outlast the lifetime of a short-lived connection, up to minHealthyLifetime.
//
// For example, a proxy whose daemon is down accepts every connection and closes it after the same delay, losing
// what was written. With a longer probation, the next connection fails before any line is written to it.
func (s *syslog) extendProbation(lifetime time.Duration) {
	withMargin := lifetime*3/2 + rejectionWindow
	s.probation = min(max(s.probation, withMargin), minHealthyLifetime)
}

func (s *syslog) shortLivedError(cause error) error {
	return fmt.Errorf("the syslog server closes connections soon after they open, "+
		"so it may not be reading the audit records (check the server's log): %w", cause)
}

// bufferForReplay adds a batch that was sent on a stream to the replay buffer, and evicts older lines
// if the buffer is full.
func (s *syslog) bufferForReplay(lines [][]byte) {
	if !s.conn.stream {
		return
	}
	s.replay, s.lastBatchLines = append(s.replay, lines...), len(lines)
	for _, line := range lines {
		s.replayBytes += len(line)
	}
	for s.replayBytes > maxReplayBytes && len(s.replay) > s.lastBatchLines {
		s.dropOldest(1)
	}
}

// dropDelivered removes from the replay buffer the lines that conn, which must be closed, has most likely
// delivered.
func (s *syslog) dropDelivered(conn *syslogConn) {
	if !conn.stream {
		return
	}
	<-conn.done
	if errors.Is(conn.closeErr, errClosed) {
		// The shutdown was orderly. With unread data, the peer's kernel would have reset the connection
		// instead. Only the last batch may have arrived too late.
		s.dropOldest(len(s.replay) - s.lastBatchLines)
	} else {
		// Any line may be unread, so drop only those that have already been replayed.
		s.dropOldest(s.replayedLines)
	}
}

// dropOldest removes the first count lines from the replay buffer.
func (s *syslog) dropOldest(count int) {
	for _, line := range s.replay[:count] {
		s.replayBytes -= len(line)
	}
	s.replay, s.replayedLines = s.replay[count:], max(0, s.replayedLines-count)
}

func (s *syslog) connect(ctx context.Context) error {
	config, err := s.tlsFiles.loadConfig()
	if err != nil {
		return err
	}
	var dialer net.Dialer
	conn := &syslogConn{done: make(chan struct{}), stream: s.usesTCP()}
	switch {
	case conn.stream:
		conn.raw, err = dialer.DialContext(ctx, "tcp", s.address)
	case s.network == "udp":
		conn.raw, err = dialer.DialContext(ctx, "udp", s.address)
	default:
		conn.raw, err = dialer.DialContext(ctx, "unixgram", s.address)
		if errors.Is(err, syscall.EPROTOTYPE) { // the daemon listens on a stream socket
			conn.stream = true
			conn.raw, err = dialer.DialContext(ctx, "unix", s.address)
		}
	}
	if err != nil {
		return err
	}

	conn.Conn = conn.raw
	if s.network == "tls" {
		config.ServerName, _, _ = net.SplitHostPort(s.address)
		secured := tls.Client(conn.raw, config)
		if err := secured.HandshakeContext(ctx); err != nil {
			conn.raw.Close()
			return err
		}
		conn.Conn = secured
	}

	conn.connectedAt = time.Now()
	s.conn = conn
	if conn.stream {
		go conn.watchForClose()
	}
	if s.network == "tls" { // an early write could fail and hide the server's reason for a rejection
		s.probation = max(s.probation, rejectionWindow)
	}
	return nil
}

// watchForClose reads from a stream until it ends, and then closes c.done. Writing alone would detect the
// end too late, because the first write after the peer has closed the connection still succeeds.
func (c *syslogConn) watchForClose() {
	_, err := io.Copy(io.Discard, c.Conn)
	c.closeErr, c.lifetime = cmp.Or(err, errClosed), time.Since(c.connectedAt)
	close(c.done)
}

// sleep waits for d. It returns early with an error if the stream ends or ctx is done.
func (c *syslogConn) sleep(ctx context.Context, d time.Duration) error {
	select {
	case <-c.done:
		return c.closeErr
	case <-ctx.Done():
		return context.Cause(ctx)
	case <-time.After(d):
		return nil
	}
}

// write sends lines on the current connection. If that fails, it closes the connection.
func (s *syslog) write(ctx context.Context, lines [][]byte) (err error) {
	conn := s.conn
	stop := context.AfterFunc(ctx, func() { conn.raw.Close() }) // interrupts a blocked write
	defer func() {
		if interrupted := !stop(); interrupted {
			err = context.Cause(ctx)
		}
		if err != nil {
			s.Close()
		}
	}()
	select {
	case <-conn.done:
		return conn.closeErr
	default:
	}

	now := time.Now()
	if !conn.stream {
		for _, line := range lines {
			if _, err := conn.Write(s.formatMessage(now, line)); err != nil {
				return err
			}
		}
		return nil
	}

	var content []byte
	for _, line := range lines {
		if message := s.formatMessage(now, line); s.network == "unix" {
			content = append(append(content, message...), '\n')
		} else {
			content = fmt.Appendf(content, "%d %s", len(message), message) // octet counting (RFC 5425, RFC 6587)
		}
	}
	if _, err := conn.Write(content); err != nil {
		return err
	}
	for s.network != "unix" && hasUnackedData(conn.raw) {
		if err := conn.sleep(ctx, ackPollInterval); err != nil {
			return err
		}
	}
	return nil
}

func (s *syslog) formatMessage(now time.Time, line []byte) []byte {
	if s.network == "unix" {
		return fmt.Appendf(nil, "<%d>%s %s[%d]: %s", s.priority, now.Format(time.Stamp), appName, os.Getpid(), line)
	}
	return fmt.Appendf(nil, "<%d>1 %s %s %s %d - - %s",
		s.priority, now.UTC().Format("2006-01-02T15:04:05.000Z"), cmp.Or(s.host, "-"), appName, os.Getpid(), line)
}

// Check implements [Destination]. Without connecting, it checks that the TLS files load or the local socket exists.
func (s *syslog) Check(context.Context) error {
	_, err := s.tlsFiles.loadConfig()
	if s.network == "unix" {
		_, err = os.Stat(s.address)
	}
	return err
}

func (s *syslog) Close() {
	if s.conn != nil {
		s.conn.Close()
		s.conn = nil
	}
}
