// Command lab lets the tests in this directory ask Choria's libraries what its command line doesn't show: how they read
// settings and verify credentials, and what passes a broker. It also writes the files of a site of the Choria Provisioner.
//
// Every long-running command ends when its stdin is closed, so that it doesn't outlive the test.
package main

import (
	"context"
	"fmt"
	"io"
	"os"
	"os/signal"
	"syscall"
)

const usage = `lab network plain|x509|issuer DIR PORT MONITOR-PORT NAME…   prepare a network in DIR with a server folder for every NAME
lab tap DIR                               print what passes, a JSON object a line, the first being {"ready":true}
lab candidate DIR NAME                    take part in the provisioners' election as NAME, print won and lost
lab connect FILE [--disable-tls] TRIES    connect with the client configuration FILE, print the broker's name or the error
lab read yaml|regexp                      say how the Choria Provisioner reads each input of the JSON list on stdin
lab read inserted                         the same for settings, subjects and policies, as servers and brokers read them
lab read calls                            say for each set of files whether a server allows a call
lab expire DIR FILE TIME                  let a token or ca.pem of the network expire after TIME
lab read seed|chain                       generate CAs from each seed of the JSON list on stdin, or verify each chain
lab certify DIR INPUT TIME                add a certificate that lasts TIME to the reply on stdin; INPUT is the helper's input
lab verify DIR NAME                       check NAME's server token and seed, print its claims`

func main() {
	if err := run(os.Args[1:]); err != nil {
		fmt.Fprintln(os.Stderr, "lab:", err)
		os.Exit(1)
	}
}

func run(args []string) error {
	if len(args) < 2 {
		return fmt.Errorf("too few arguments\n%s", usage)
	}
	if os.Getenv("USER") == "" { // the framework refuses to start without one
		os.Setenv("USER", "lab")
	}
	command, args := args[0], args[1:]
	switch {
	case command == "network" && len(args) >= 5:
		return prepareNetwork(args[0], args[1], args[2], args[3], args[4:])
	case command == "tap":
		return tap(untilOrphaned(), args[0])
	case command == "candidate" && len(args) == 2:
		return runCandidate(untilOrphaned(), args[0], args[1])
	case command == "connect" && len(args) >= 2:
		return connectOnce(args[0], args[1] == "--disable-tls", args[len(args)-1])
	case command == "read" && args[0] == "inserted":
		return answerEach(readInserted)
	case command == "read" && args[0] == "calls":
		return answerEach(allowsCall)
	case command == "read" && args[0] == "yaml":
		return answerEach(readYAML)
	case command == "read" && args[0] == "regexp":
		return answerEach(matchPattern)
	case command == "expire" && len(args) == 3:
		return expire(folder{args[0]}, args[1], args[2])
	case command == "read" && args[0] == "seed":
		return answerEach(generateChain)
	case command == "read" && args[0] == "chain":
		return answerEach(verifyChain)
	case command == "certify" && len(args) == 3:
		return certify(folder{args[0]}, args[1], args[2])
	case command == "verify" && len(args) == 2:
		return verifyToken(args[0], args[1])
	}
	return fmt.Errorf("unknown command or wrong arguments: %s\n%s", command, usage)
}

// untilOrphaned returns a context that is cancelled on SIGINT and SIGTERM. When stdin is closed, the process exits immediately,
// because the test has ended.
func untilOrphaned() context.Context {
	ctx, _ := signal.NotifyContext(context.Background(), syscall.SIGINT, syscall.SIGTERM)
	go func() {
		io.Copy(io.Discard, os.Stdin)
		os.Exit(0)
	}()
	return ctx
}
