package main

import (
	"context"
	"encoding/json"
	"fmt"
	"time"

	"github.com/choria-io/go-choria/choria"
	"github.com/choria-io/go-choria/config"
	"github.com/choria-io/go-choria/filter"
	"github.com/choria-io/go-choria/inter"
	"github.com/sirupsen/logrus"
)

// call calls an action of rpcutil on all servers of a collective with Choria's own client library. It prints the name and the status code
// of each server that answers in time. facts are filters as for `choria ping -F`.
func call(file, collective, wait, action, data string, facts ...string) error {
	limit, err := time.ParseDuration(wait)
	if err != nil {
		return err
	}
	cfg, err := config.NewConfig(file)
	if err != nil {
		return err
	}
	cfg.Collectives, cfg.MainCollective, cfg.OverrideCertname = []string{collective}, collective, cfg.Identity
	cfg.CustomLogger = logrus.New()
	fw, err := choria.NewWithConfig(cfg)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	connection, err := fw.NewConnector(ctx, fw.MiddlewareServers, "ping", fw.Logger("ping"))
	if err != nil {
		return err
	}
	message, err := fw.NewMessage(fmt.Appendf(nil, `{"agent":"rpcutil","action":%q,"data":%s}`, action, data), "rpcutil", collective, inter.RequestMessageType, nil)
	if err != nil {
		return err
	}
	chosen, err := filter.NewFilter(filter.FactFilter(facts...))
	if err != nil {
		return err
	}
	message.SetFilter(chosen)
	message.SetProtocolVersion(fw.RequestProtocol())
	replies, err := connection.Nats().SubscribeSync(message.ReplyTarget())
	if err != nil {
		return err
	}
	if err := firstError(message.SetReplyTo(message.ReplyTarget()), connection.Publish(message)); err != nil {
		return err
	}
	for end := time.Now().Add(limit); ; {
		received, err := replies.NextMsg(time.Until(end))
		if err != nil {
			return nil
		}
		reply, err := fw.NewReplyFromTransportJSON(received.Data, true)
		if err != nil {
			return err
		}
		var result struct{ Statuscode int }
		if err := json.Unmarshal(reply.Message(), &result); err != nil {
			return err
		}
		fmt.Println(reply.SenderID(), result.Statuscode)
	}
}
