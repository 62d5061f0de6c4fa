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

const (
	application  = "keycustodian-audit"
	severityInfo = 6
	// refusalTime is how long a server has to refuse a new connection. Its kernel acknowledges data
	// before that, and in TLS 1.3 it refuses a certificate after the client's handshake has ended.
	refusalTime = 250 * time.Millisecond
	// shortLife is the age below which a connection that the other host ends is a failure.
	shortLife = 10 * time.Second
	// maxKept is how many bytes of lines are kept for the next connection, apart from the last batch.
	maxKept = 512 << 10
	// askKernelEvery is how often the kernel is asked whether the other host has everything.
	askKernelEvery = time.Millisecond
)

var errClosed = errors.New("the syslog daemon closed the connection")

var facilities = map[string]int{
	"user": 1, "daemon": 3, "auth": 4, "authpriv": 10,
	"local0": 16, "local1": 17, "local2": 18, "local3": 19, "local4": 20, "local5": 21, "local6": 22, "local7": 23,
}

// syslog sends each line as one message: to another host in the form of RFC 5424, and to a local
// socket in the traditional form, which is the only one that journald reads.
type syslog struct {
	network, address string // network is unix, udp, tcp or tls
	trust            trust
	priority         int
	host             string

	link *link // nil: not connected
	// kept are the last lines on a stream: the daemon may end before it has read them. The first
	// resent of them were on an earlier connection too, and the last lastBatch are the last batch.
	kept              [][]byte
	resent, lastBatch int
	keptBytes         int
	// trial is how long a connection must be open before it gets lines: longer than the last one
	// lasted, if that was short.
	trial time.Duration
}

// link is one connection to the daemon.
type link struct {
	net.Conn
	raw    net.Conn      // the connection below TLS
	stream bool          // otherwise each write is one datagram
	ended  chan struct{} // closed when the daemon has closed a stream
	why    error         // set before that
	lasted time.Duration // set before that
	made   time.Time
	used   bool // it has taken a batch
}

func newSyslog(u *url.URL, given options, host string) (name string, _ *syslog, err error) {
	facility, ok := facilities[cmp.Or(given["facility"], "authpriv")]
	if !ok {
		return "", nil, errors.New("its facility is not authpriv, auth, daemon, user, or local0 to local7")
	}
	if u.RawQuery != "" {
		return "", nil, errors.New("its options follow #, not ?")
	}
	s := &syslog{priority: facility<<3 | severityInfo, host: host}
	if u.Scheme == "syslog" {
		if u.Host != "" || u.Opaque != "" {
			return "", nil, errors.New("want syslog: or syslog:/SOCKET for this machine, and syslog+tls://HOST for another one")
		}
		s.network, s.address = "unix", filepath.Clean(cmp.Or(u.Path, "/dev/log"))
		return "syslog:" + s.address, s, given.only("facility")
	}
	if err := checkHost(u); err != nil {
		return "", nil, err
	}
	if u.Path != "" && u.Path != "/" {
		return "", nil, errors.New("it takes no path")
	}
	port, known := "514", []string{"facility"}
	if s.network = u.Scheme[len("syslog+"):]; s.network == "tls" {
		port, known = "6514", append(known, "ca", "cert", "key")
	}
	if err := given.only(known...); err != nil {
		return "", nil, err
	}
	s.address = net.JoinHostPort(u.Hostname(), cmp.Or(u.Port(), port))
	s.trust, err = given.trust()
	return u.Scheme + "://" + s.address, s, err
}

func (s *syslog) Send(ctx context.Context, lines [][]byte) error {
	if l := s.link; l != nil && l.used {
		err := s.write(ctx, lines)
		if err == nil {
			s.keep(lines)
			return nil
		}
		if ctx.Err() != nil {
			return err
		}
		if s.endedEarly(l) {
			return s.earlyEnd(err)
		}
		s.keepUnread(l) // the daemon was restarted since the last batch, or has closed an idle connection
	}
	if s.link == nil {
		if err := s.connect(ctx); err != nil {
			return err
		}
	}
	l := s.link
	err := s.begin(ctx, lines)
	switch {
	case err == nil:
		l.used, s.trial, s.resent = true, 0, len(s.kept)
		s.keep(lines)
	case ctx.Err() == nil:
		s.Close()
		if s.endedEarly(l) {
			return s.earlyEnd(err)
		}
	}
	return err
}

// remote reports whether the daemon is at the other end of a TCP connection.
func (s *syslog) remote() bool { return s.network == "tcp" || s.network == "tls" }

// begin sends the first batch of a connection, after the lines that are kept. A connection whose
// trial outlasts the context stays open for the next call.
func (s *syslog) begin(ctx context.Context, lines [][]byte) error {
	l := s.link
	if left := s.trial - time.Since(l.made); left > 0 {
		if err := l.pause(ctx, left); err != nil {
			return err
		}
	}
	if err := s.write(ctx, slices.Concat(s.kept, lines)); err != nil || !s.remote() {
		return err
	}
	return l.pause(ctx, refusalTime)
}

// endedEarly reports whether a connection, which is closed, was ended soon after it was made. The
// next one then has to last longer. A proxy whose daemon is down ends each after the same time.
func (s *syslog) endedEarly(l *link) bool {
	if !s.remote() {
		return false
	}
	<-l.ended
	if l.lasted >= shortLife {
		return false
	}
	s.trial = min(max(s.trial, l.lasted*3/2+refusalTime), shortLife)
	return true
}

func (s *syslog) earlyEnd(cause error) error {
	return fmt.Errorf("it ends connections soon after they are made, so it may not read them: %w", cause)
}

// keep adds a batch to the kept lines of a stream.
func (s *syslog) keep(lines [][]byte) {
	if !s.link.stream {
		return
	}
	s.kept, s.lastBatch = append(s.kept, lines...), len(lines)
	for _, line := range lines {
		s.keptBytes += len(line)
	}
	for s.keptBytes > maxKept && len(s.kept) > s.lastBatch {
		s.forget(1)
	}
}

// keepUnread forgets the lines that a connection which has lasted long has most likely delivered. A
// host resets a connection that is closed with unread data, so an orderly end leaves few in doubt.
func (s *syslog) keepUnread(l *link) {
	if !l.stream {
		return
	}
	if <-l.ended; errors.Is(l.why, errClosed) {
		s.forget(len(s.kept) - s.lastBatch)
	} else {
		s.forget(s.resent)
	}
}

func (s *syslog) forget(count int) {
	for _, line := range s.kept[:count] {
		s.keptBytes -= len(line)
	}
	s.kept, s.resent = s.kept[count:], max(0, s.resent-count)
}

func (s *syslog) connect(ctx context.Context) error {
	config, err := s.trust.config()
	if err != nil {
		return err
	}
	var dialer net.Dialer
	l := &link{ended: make(chan struct{}), stream: s.network == "tcp" || s.network == "tls"}
	switch {
	case l.stream:
		l.raw, err = dialer.DialContext(ctx, "tcp", s.address)
	case s.network == "udp":
		l.raw, err = dialer.DialContext(ctx, "udp", s.address)
	default:
		if l.raw, err = dialer.DialContext(ctx, "unixgram", s.address); errors.Is(err, syscall.EPROTOTYPE) {
			l.stream = true
			l.raw, err = dialer.DialContext(ctx, "unix", s.address)
		}
	}
	if err != nil {
		return err
	}
	l.Conn = l.raw
	if s.network == "tls" {
		config.ServerName, _, _ = net.SplitHostPort(s.address)
		secured := tls.Client(l.raw, config)
		if err := secured.HandshakeContext(ctx); err != nil {
			l.raw.Close()
			return err
		}
		l.Conn = secured
	}
	l.made = time.Now()
	if s.link = l; l.stream {
		go l.watch()
	}
	if s.network == "tls" { // a write could hide the reason of a refusal
		s.trial = max(s.trial, refusalTime)
	}
	return nil
}

// watch notices the end of a stream. A write would succeed once more after it.
func (l *link) watch() {
	_, err := io.Copy(io.Discard, l.Conn)
	l.why, l.lasted = cmp.Or(err, errClosed), time.Since(l.made)
	close(l.ended)
}

// pause waits, and returns an error if the stream or the context ends meanwhile.
func (l *link) pause(ctx context.Context, d time.Duration) error {
	select {
	case <-l.ended:
		return l.why
	case <-ctx.Done():
		return context.Cause(ctx)
	case <-time.After(d):
		return nil
	}
}

// write sends lines on the connection, and closes it after an error.
func (s *syslog) write(ctx context.Context, lines [][]byte) (err error) {
	l := s.link
	stop := context.AfterFunc(ctx, func() { l.raw.Close() })
	defer func() {
		if !stop() {
			err = context.Cause(ctx)
		}
		if err != nil {
			s.Close()
		}
	}()
	select {
	case <-l.ended:
		return l.why
	default:
	}
	now := time.Now()
	if !l.stream {
		for _, line := range lines {
			if _, err := l.Write(s.message(now, line)); err != nil {
				return err
			}
		}
		return nil
	}
	var content []byte
	for _, line := range lines {
		if message := s.message(now, line); s.network == "unix" {
			content = append(append(content, message...), '\n')
		} else {
			content = fmt.Appendf(content, "%d %s", len(message), message) // RFC 5425 and RFC 6587
		}
	}
	if _, err := l.Write(content); err != nil {
		return err
	}
	for s.network != "unix" && unacknowledged(l.raw) {
		if err := l.pause(ctx, askKernelEvery); err != nil {
			return err
		}
	}
	return nil
}

func (s *syslog) message(now time.Time, line []byte) []byte {
	if s.network == "unix" {
		return fmt.Appendf(nil, "<%d>%s %s[%d]: %s", s.priority, now.Format(time.Stamp), application, os.Getpid(), line)
	}
	return fmt.Appendf(nil, "<%d>1 %s %s %s %d - - %s",
		s.priority, now.UTC().Format("2006-01-02T15:04:05.000Z"), cmp.Or(s.host, "-"), application, os.Getpid(), line)
}

func (s *syslog) Check(context.Context) error {
	_, err := s.trust.config()
	if s.network == "unix" {
		_, err = os.Stat(s.address)
	}
	return err
}

func (s *syslog) Close() {
	if s.link != nil {
		s.link.Close()
		s.link = nil
	}
}
