package main

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"regexp"
	"strconv"
	"strings"

	"github.com/choria-io/go-choria/choria"
	"github.com/choria-io/go-choria/config"
	"github.com/ghodss/yaml"
	"github.com/sirupsen/logrus"
)

// connectOnce connects like the Choria Provisioner, but gives up after some tries.
func connectOnce(file string, disableTLS bool, tries string) error {
	left, err := strconv.Atoi(tries)
	if err != nil {
		return err
	}
	cfg, err := config.NewConfig(file)
	if err != nil {
		return err
	}
	cfg.CustomLogger, cfg.DisableTLS = logrus.New(), disableTLS
	fw, err := choria.NewWithConfig(cfg)
	if err != nil {
		return err
	}
	log := logrus.New()
	log.SetOutput(io.Discard)
	log.AddHook(&giveUp{left})
	connection, err := fw.NewConnector(context.Background(), fw.MiddlewareServers, "oracle", logrus.NewEntry(log))
	if err != nil {
		return err
	}
	fmt.Println(connection.Nats().ConnectedServerName())
	return nil
}

// giveUp ends the process when the connector has logged this many failures, because it would try for ever.
type giveUp struct{ left int }

func (*giveUp) Levels() []logrus.Level { return logrus.AllLevels }

func (g *giveUp) Fire(entry *logrus.Entry) error {
	if strings.HasPrefix(entry.Message, "Initial connection to the Broker failed") {
		if g.left--; g.left == 0 {
			fmt.Fprintln(os.Stderr, entry.Message)
			os.Exit(1)
		}
	}
	return nil
}

// answerEach reads a JSON list of inputs, and prints the list of their answers: {"value":…} or {"error":…}.
func answerEach[T any](answer func(T) (any, error)) error {
	var inputs []T
	if err := json.NewDecoder(os.Stdin).Decode(&inputs); err != nil {
		return err
	}
	var answers []map[string]any
	for _, input := range inputs {
		if value, err := answer(input); err != nil {
			answers = append(answers, map[string]any{"error": err.Error()})
		} else {
			answers = append(answers, map[string]any{"value": value})
		}
	}
	return json.NewEncoder(os.Stdout).Encode(answers)
}

func readYAML(file []byte) (any, error) {
	text, err := yaml.YAMLToJSON(file)
	return json.RawMessage(text), err
}

// matchPattern takes a pattern followed by names, and returns the names that match.
func matchPattern(words []string) (any, error) {
	pattern, err := regexp.Compile(words[0])
	if err != nil {
		return nil, err
	}
	matching := []string{}
	for _, name := range words[1:] {
		if pattern.MatchString(name) {
			matching = append(matching, name)
		}
	}
	return matching, nil
}
