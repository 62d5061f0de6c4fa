package replog

import (
	"context"
	"fmt"
	"log/slog"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/keycustodian/keycustodian/node/internal/throttle"
)

// NewRaftLogger lets Raft write to a slog.Logger.
func NewRaftLogger(logger *slog.Logger) hclog.Logger {
	// The root writes nothing itself (level off); the sink below gets every record
	// and slog's own level decides.
	root := hclog.NewInterceptLogger(&hclog.LoggerOptions{Name: "raft", Level: hclog.Off})
	root.RegisterSink(&slogSink{logger: logger, warnLimiter: throttle.Log{Every: repeatWarningInterval}})
	return root
}

// repeatWarningInterval is how often the same complaint about the same member is logged: Raft makes
// several a second for as long as a member is away.
const repeatWarningInterval = time.Minute

type slogSink struct {
	logger      *slog.Logger
	warnLimiter throttle.Log
}

// peerFromLogArgs names the member that a record of Raft's is about, or returns "".
func peerFromLogArgs(args []any) string {
	for i := 0; i+1 < len(args); i += 2 {
		if args[i] == "peer" || args[i] == "server-id" {
			return fmt.Sprint(args[i+1])
		}
	}
	return ""
}

// Accept implements hclog.SinkAdapter.
func (s *slogSink) Accept(name string, level hclog.Level, message string, args ...any) {
	to := slogLevel(level)
	if !s.logger.Enabled(context.Background(), to) {
		return
	}
	attrs := make([]any, 0, len(args)+4)
	if level >= hclog.Warn {
		due, omitted := s.warnLimiter.Due(message + peerFromLogArgs(args))
		if !due {
			return
		}
		if omitted > 0 {
			attrs = append(attrs, "omitted", omitted)
		}
	}
	attrs = append(attrs, "part", name)
	for _, arg := range args {
		if format, ok := arg.(hclog.Format); ok && len(format) > 0 {
			arg = fmt.Sprintf(fmt.Sprint(format[0]), format[1:]...)
		}
		attrs = append(attrs, arg)
	}
	s.logger.Log(context.Background(), to, message, attrs...)
}

func slogLevel(level hclog.Level) slog.Level {
	switch level {
	case hclog.Error:
		return slog.LevelError
	case hclog.Warn:
		return slog.LevelWarn
	case hclog.Info:
		return slog.LevelInfo
	case hclog.Debug:
		return slog.LevelDebug
	}
	return slog.LevelDebug - 4
}
