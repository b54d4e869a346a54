//! Sends `pause` and `resume` with the time of sending, so that a late delivery can't undo a newer command.
//!
//! *Old* instances, those of earlier releases, refuse that field. They are asked again without it.

use super::ask::{AskFault, InstanceReplies, InstanceReply, Instances, has_replied};
use crate::operate::{RequestFields, SENT_MS};

impl Instances<'_> {
    /// Like [`Self::ask`], but says when the request was sent.
    pub async fn ask_with_time(
        &self,
        verb: &'static str,
        fields: RequestFields,
    ) -> Result<InstanceReplies, AskFault> {
        let mut timed = fields.clone();
        timed.insert(SENT_MS.to_owned(), quartermaster_runtime::clock::unix_ms().into());
        let first = self.ask(verb, timed).await?;

        let are_all_old = !first.replies.is_empty() && first.replies.iter().all(refuses_send_time);
        if are_all_old {
            self.repeat_for_all(verb, fields, first).await
        } else {
            Ok(self.repeat_for_old(verb, &fields, first).await)
        }
    }

    /// Instances that start later only learn of a command that was addressed to all. None is known to have
    /// accepted the first request, so the repeat goes to all of its recipients.
    async fn repeat_for_all(
        &self,
        verb: &'static str,
        fields: RequestFields,
        first: InstanceReplies,
    ) -> Result<InstanceReplies, AskFault> {
        let mut result = self.ask(verb, fields).await?;

        // An instance that was there for the first request may have missed both the repeat and its ping.
        let known = first.replies.into_iter().map(|reply| reply.instance).chain(first.silent);
        result.silent.extend(known.filter(|instance| !has_replied(&result.replies, instance)));
        result.silent.sort();
        result.silent.dedup();

        Ok(result)
    }

    /// Asks each old instance by name. The others would follow the repeat however late it arrives.
    async fn repeat_for_old(
        &self,
        verb: &str,
        fields: &RequestFields,
        mut result: InstanceReplies,
    ) -> InstanceReplies {
        let refusals: Vec<_> = result.replies.extract_if(.., |reply| refuses_send_time(reply)).collect();

        for InstanceReply { instance, .. } in refusals {
            match self.request(Some(&instance), verb, fields.clone(), self.access.timeout).await {
                Ok(repeated) => result.replies.extend(repeated.replies),
                Err(_) => result.silent.push(instance),
            }
        }

        result.replies.sort_by(|a, b| a.instance.cmp(&b.instance));
        result
    }
}

fn refuses_send_time(reply: &InstanceReply) -> bool {
    let pointer = format!("/{SENT_MS}");
    reply.body.as_ref().is_err_and(|error| error.at.as_ref() == Some(&pointer))
}
