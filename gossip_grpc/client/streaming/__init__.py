"""Long-lived calls: watches and subscriptions that resume, and the mirrors and registrations built on them.

Start with streams.py, which decides how an interrupted stream resumes.
"""
