package replog

import (
	"context"
	"fmt"
	"log/slog"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/keycustodian/keycustodian/node/internal/throttle"
)

// NewRaftLogger returns an [hclog.Logger], as required by hashicorp/raft, that forwards its records
// to logger. Repeated warnings and errors are rate-limited.
func NewRaftLogger(logger *slog.Logger) hclog.Logger {
	// The level Off only disables hclog's own output. The sink still receives every record, and
	// filters by the level of the slog logger.
	root := hclog.NewInterceptLogger(&hclog.LoggerOptions{Name: "raft", Level: hclog.Off})
	root.RegisterSink(&slogSink{logger: logger, warnLimiter: throttle.Log{Interval: repeatWarningInterval}})
	return root
}

// repeatWarningInterval is the minimum interval between two warnings or errors with the same message
// about the same member. Raft emits several per second for as long as a member is unreachable.
const repeatWarningInterval = time.Minute

// A slogSink forwards hclog records to a [slog.Logger].
type slogSink struct {
	logger      *slog.Logger
	warnLimiter throttle.Log // suppresses repeated warnings and errors
}

// peerFromLogArgs returns the member that a record is about, given the record's alternating keys and
// values. It returns "" if the record has neither of the keys "peer" and "server-id".
func peerFromLogArgs(args []any) string {
	for i := 0; i+1 < len(args); i += 2 {
		if args[i] == "peer" || args[i] == "server-id" {
			return fmt.Sprint(args[i+1])
		}
	}
	return ""
}

// Accept implements [hclog.SinkAdapter]. It adds the name of the hclog logger as the attribute
// "part". If repetitions of the record were suppressed, it adds their number as "omitted".
func (s *slogSink) Accept(name string, level hclog.Level, message string, args ...any) {
	outLevel := slogLevel(level)
	if !s.logger.Enabled(context.Background(), outLevel) {
		return
	}

	attrs := make([]any, 0, len(args)+4) // with room for the two added key-value pairs
	if level >= hclog.Warn {
		shouldLog, omitted := s.warnLimiter.Allow(message + peerFromLogArgs(args))
		if !shouldLog {
			return
		}
		if omitted > 0 {
			attrs = append(attrs, "omitted", omitted)
		}
	}
	attrs = append(attrs, "part", name)

	for _, arg := range args {
		// An hclog.Format is a format string followed by its operands, which slog would not expand.
		if format, ok := arg.(hclog.Format); ok && len(format) > 0 {
			arg = fmt.Sprintf(fmt.Sprint(format[0]), format[1:]...)
		}
		attrs = append(attrs, arg)
	}
	s.logger.Log(context.Background(), outLevel, message, attrs...)
}

// slogLevel converts an hclog level to the corresponding slog level.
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
	// slog has no trace level. Its named levels are 4 apart, so this is one step below debug.
	return slog.LevelDebug - 4
}
