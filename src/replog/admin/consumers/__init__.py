"""What a consumer's record means, and which command helps it.

consumer_state  tells whether a consumer runs, and what blocks it
failed_entries  describes failed and waiting entries
remedies        chooses the command that helps a consumer next
"""
