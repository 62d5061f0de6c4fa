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
	"syscall"
	"time"
)

const (
	application  = "keycustodian-audit"
	severityInfo = 6
	// refusalTime is how long a server has to refuse the client's certificate. In TLS 1.3 it does so
	// after the client's handshake has ended.
	refusalTime = 250 * time.Millisecond
	// askKernelEvery is how often the kernel is asked whether the other host has everything.
	askKernelEvery = time.Millisecond
)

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

	link *link    // nil: not connected
	last [][]byte // the last batch on a stream: the daemon may have ended before it read it
}

// link is one connection to the daemon.
type link struct {
	net.Conn
	raw    net.Conn      // the connection below TLS
	stream bool          // otherwise each write is one datagram
	ended  chan struct{} // closed when the daemon has closed a stream
	why    error         // set before that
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
	if s.link != nil {
		err := s.write(ctx, lines)
		if err == nil || ctx.Err() != nil {
			return err
		}
	}
	if err := s.connect(ctx); err != nil { // also if the daemon was restarted since the last batch
		return err
	}
	if last := s.last; len(last) > 0 {
		if err := s.write(ctx, last); err != nil {
			return err
		}
	}
	return s.write(ctx, lines)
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
	if s.link = l; l.stream {
		go l.watch()
	}
	if s.network == "tls" {
		if err := l.pause(ctx, refusalTime); err != nil {
			s.Close()
			return err
		}
	}
	return nil
}

// watch notices the end of a stream. A write would succeed once more after it.
func (l *link) watch() {
	_, err := io.Copy(io.Discard, l.Conn)
	l.why = cmp.Or(err, errors.New("the syslog daemon closed the connection"))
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
	s.last = lines
	return nil
}

func (s *syslog) message(now time.Time, line []byte) []byte {
	if s.network == "unix" {
		return fmt.Appendf(nil, "<%d>%s %s[%d]: %s", s.priority, now.Format(time.Stamp), application, os.Getpid(), line)
	}
	return fmt.Appendf(nil, "<%d>1 %s %s %s %d - - %s", s.priority, now.UTC().Format("2006-01-02T15:04:05.000Z"), cmp.Or(s.host, "-"), application, os.Getpid(), line)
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
